// For LD_PRELOAD: a monotonic clock whose rate the test changes while the program runs.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <time.h>

#include "control.h"

enum { SECOND = 1000000000 };

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static Control *control;
// How far the clock is ahead, in hundredths of a nanosecond.
static _Atomic int64_t drift;

static int64_t nanoseconds(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static struct timespec timespec_of(int64_t time) { return (struct timespec){time / SECOND, time % SECOND}; }

__attribute__((constructor)) static void load(void) {
    control = open_control();
    control->clock_loaded = 1;
}

int clock_gettime(clockid_t id, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    static _Atomic int64_t last; // 0 while the clock does not drift
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    if (id != CLOCK_MONOTONIC || !control) return real(id, time);
    // Without drift no lock is taken, so that threads do not wait for each other.
    int percent = control->clock_percent, drifts = percent || last;
    if (drifts) pthread_mutex_lock(&mutex);
    real(id, time);
    int64_t now = nanoseconds(time);
    if (drifts) {
        if (last) drift += (now - last) * percent;
        last = percent ? now : 0;
    }
    *time = timespec_of(now + drift / 100);
    if (drifts) pthread_mutex_unlock(&mutex);
    return 0;
}

// Rust's timed waits give the kernel a deadline on this clock, which must be translated back.
long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    long with[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) with[at] = va_arg(list, long);
    va_end(list);
    struct timespec deadline, *given = (struct timespec *)with[3];
    if (number == SYS_futex && (int)with[1] == FUTEX_WAIT_BITSET_PRIVATE && given && given->tv_sec < INT32_MAX) {
        deadline = timespec_of(nanoseconds(given) - drift / 100);
        with[3] = (long)&deadline;
    }
    return real(number, with[0], with[1], with[2], with[3], with[4], with[5]);
}
