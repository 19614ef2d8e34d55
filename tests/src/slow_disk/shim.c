/* Lets syncs take as long as a test says. Loaded into a process under test with LD_PRELOAD.
 *
 * $SKERRY_SLOW_DISK names a file with a number: the milliseconds that every fsync and fdatasync takes longer, or -1 while
 * none returns. It is read before each, and again and again while they hang. With -2, syncs work and reads of
 * table files hang. Each such read first appends a byte to a file of the same name with the ending ".reads".
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define EXPORT __attribute__((visibility("default")))

static long read_control_file(void) {
    const char *path = getenv("SKERRY_SLOW_DISK");
    char text[32] = {0};
    int word = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (word < 0) return 0;
    ssize_t count = read(word, text, sizeof text - 1);
    close(word);
    return count > 0 ? strtol(text, NULL, 10) : 0;
}

static void pause_ms(long milliseconds) {
    struct timespec time = {milliseconds / 1000, milliseconds % 1000 * 1000000};
    nanosleep(&time, NULL);
}

static void delay_sync(void) {
    long milliseconds;
    while ((milliseconds = read_control_file()) == -1) pause_ms(20);
    if (milliseconds > 0) pause_ms(milliseconds);
}

EXPORT int fsync(int file) {
    delay_sync();
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    return real(file);
}

EXPORT int fdatasync(int file) {
    delay_sync();
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    return real(file);
}

static int is_table(int file) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".sst");
}

EXPORT ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
    if (read_control_file() == -2 && is_table(file)) {
        char path[4096];
        snprintf(path, sizeof path, "%s.reads", getenv("SKERRY_SLOW_DISK"));
        int reads = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
        if (write(reads, "r", 1) != 1) abort();
        close(reads);
        while (read_control_file() == -2) pause_ms(20);
    }
    return pread64(file, buffer, count, offset);
}
