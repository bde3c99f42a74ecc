/* Preloaded into a program: its wall clock is off by as many seconds as $WRONG_CLOCK, a file of one long, says. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

#define LONGEST_UPTIME 1000000000 /* seconds: a larger time is one of the wall clock */

static int (*ask)(clockid_t, struct timespec *);
static int (*wait_until)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);
static const volatile long *offset;

__attribute__((constructor)) static void begin(void) {
    int file = open(getenv("WRONG_CLOCK"), O_RDONLY | O_CLOEXEC);
    offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    wait_until = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    ask = dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!ask) begin();
    int failed = ask(clock, now);
    if (!failed && clock == CLOCK_REALTIME && offset != MAP_FAILED) now->tv_sec += *offset;
    return failed;
}

/* What a program waits for by its wall clock, as torch does with every time-out: the kernel has the right one alone. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *end) {
    if (!wait_until) begin();
    struct timespec right = *end;
    if (end->tv_sec > LONGEST_UPTIME && offset != MAP_FAILED) right.tv_sec -= *offset;
    return wait_until(condition, mutex, &right);
}
