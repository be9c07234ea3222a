// An LD_PRELOAD library that simulates a slow disk: fsync and fdatasync take 2 s while the file named by $SLOW_WHILE exists.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

static int delayed_sync(const char *name, int file) {
    const char *flag = getenv("SLOW_WHILE");
    if (flag != NULL && access(flag, F_OK) == 0) {
        sleep(2);
    }
    int (*sync)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return sync(file);
}

int fsync(int file) { return delayed_sync("fsync", file); }
int fdatasync(int file) { return delayed_sync("fdatasync", file); }
