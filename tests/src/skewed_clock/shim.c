// Preloaded into a process: adds the seconds in the file $SKERRY_WRONG_CLOCK to the wall clock that Rust code reads.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset;
// The program's own code. RocksDB waits for absolute times in the kernel, whose clock stays right.
static uintptr_t program;
// That of the C library needs no system call. The allocator reads the clock before it is known.
static int (*real)(clockid_t, struct timespec *);

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("SKERRY_WRONG_CLOCK"), O_RDONLY | O_CLOEXEC);
    offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    program = getauxval(AT_PHDR);
    real = dlsym(RTLD_NEXT, "clock_gettime");
}

__attribute__((visibility("default"))) int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real ? real(clock, time) : syscall(SYS_clock_gettime, clock, time);
    int is_program = (uintptr_t)__builtin_return_address(0) - program < 1u << 30;
    if (offset && clock == CLOCK_REALTIME && is_program) time->tv_sec += *offset;
    return result;
}
