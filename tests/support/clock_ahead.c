// With LD_PRELOAD, sets a process's wall clock ten minutes ahead, or by AHEAD_S seconds, which may be negative.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#ifndef AHEAD_S
#define AHEAD_S (10 * 60)
#endif

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (!failed && clock == CLOCK_REALTIME) {
        time->tv_sec += AHEAD_S;
    }
    return failed;
}
