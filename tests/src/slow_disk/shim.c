/* Delays, hangs or fails the calls of a process to its disk. Loaded into a process under test with LD_PRELOAD.
 *
 * $SKERRY_SLOW_DISK names a file that holds a `struct control`, which the test changes in place.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define EXPORT __attribute__((visibility("default")))
#define HANG INT32_MAX

enum call { SYNC, TABLE_READ, WRITE, CALLS };

static volatile struct control {
    /* For each kind of call: 0, the milliseconds of a delay, HANG, or a negated error number. */
    int64_t faults[CALLS];
    int64_t affected_calls;
} *control;

__attribute__((constructor)) static void map_control_file(void) {
    int file = open(getenv("SKERRY_SLOW_DISK"), O_RDWR | O_CLOEXEC);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) abort();
    close(file);
}

static void pause_ms(long milliseconds) {
    struct timespec time = {milliseconds / 1000, milliseconds % 1000 * 1000000};
    nanosleep(&time, NULL);
}

static int is_table(int file) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".sst");
}

static int is_regular(int file) {
    struct stat status;
    return fstat(file, &status) == 0 && S_ISREG(status.st_mode);
}

/* Waits as long as the fault of this call says. Returns whether the call must fail, and then sets errno. */
static int apply_fault(enum call call, int file) {
    int64_t fault = control ? control->faults[call] : 0;
    if (fault == 0 || (call == TABLE_READ && !is_table(file)) || (call == WRITE && !is_regular(file))) return 0;
    __atomic_fetch_add(&control->affected_calls, 1, __ATOMIC_RELAXED);

    while ((fault = control->faults[call]) == HANG) pause_ms(20);
    if (fault > 0) pause_ms(fault);
    if (fault < 0) errno = -fault;
    return fault < 0;
}

EXPORT int fsync(int file) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    return apply_fault(SYNC, file) ? -1 : real(file);
}

EXPORT int fdatasync(int file) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    return apply_fault(SYNC, file) ? -1 : real(file);
}

/* RocksDB calls pread, and Rust calls pread64. */
EXPORT ssize_t pread64(int file, void *buffer, size_t count, off64_t offset) {
    return apply_fault(TABLE_READ, file) ? -1 : syscall(SYS_pread64, file, buffer, count, offset);
}

EXPORT ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
    return pread64(file, buffer, count, offset);
}

EXPORT ssize_t pwrite(int file, const void *buffer, size_t count, off_t offset) {
    return apply_fault(WRITE, file) ? -1 : pwrite64(file, buffer, count, offset);
}

/* Signal handlers write too, and must not call dlsym. */
EXPORT ssize_t write(int file, const void *buffer, size_t count) {
    return apply_fault(WRITE, file) ? -1 : syscall(SYS_write, file, buffer, count);
}
