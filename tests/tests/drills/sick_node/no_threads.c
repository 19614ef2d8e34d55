/* Preloaded into a process: no thread can be started while the file $SKERRY_NO_THREADS exists, as at the limit of a
 * cgroup. Each refusal appends a byte to the file. RLIMIT_NPROC would not do, because root is exempt from it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

typedef int create_function(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *);

__attribute__((visibility("default"))) int pthread_create(pthread_t *thread, const pthread_attr_t *attributes,
                                                          void *(*body)(void *), void *argument) {
    int refusals = open(getenv("SKERRY_NO_THREADS"), O_WRONLY | O_APPEND | O_CLOEXEC);
    create_function *real = (create_function *)dlsym(RTLD_NEXT, "pthread_create");
    if (refusals < 0) return real(thread, attributes, body, argument);

    if (write(refusals, "r", 1) != 1) abort();
    close(refusals);
    return EAGAIN;
}
