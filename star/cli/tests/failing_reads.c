// An LD_PRELOAD library that simulates a bad block: in each large file under $FAILING_PATH, reads of one byte fail with EIO.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
    char link[64];
    char path[4096] = {0};
    struct stat found;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    const char *failing = getenv("FAILING_PATH");
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, failing) && fstat(file, &found) == 0 && found.st_size > 16384) {
        off64_t bad = found.st_size / 4;
        if (offset <= bad && bad < offset + (off64_t)bytes) {
            errno = EIO;
            return -1;
        }
    }
    ssize_t (*next)(int, void *, size_t, off64_t) = (ssize_t (*)(int, void *, size_t, off64_t))dlsym(RTLD_NEXT, "pread64");
    return next(file, buffer, bytes, offset);
}
