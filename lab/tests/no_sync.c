// An LD_PRELOAD library that turns fsync and related calls into no-ops. Tests use it to show that `star chaos` detects lost writes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

int fsync(int file) { (void)file; return 0; }
int fdatasync(int file) { (void)file; return 0; }
int syncfs(int file) { (void)file; return 0; }
void sync(void) {}
int msync(void *start, size_t bytes, int flags) { (void)start; (void)bytes; (void)flags; return 0; }
int sync_file_range(int file, off64_t start, off64_t bytes, unsigned flags) {
    (void)file; (void)start; (void)bytes; (void)flags;
    return 0;
}
