// With LD_PRELOAD, slows a process's monotonic clock, so that its timers fire as rarely as on a much faster machine.
//
// The file SLOW_CLOCK has two 64-bit integers: the monotonic nanosecond at which that begins, and the divisor.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL

static const volatile struct { int64_t from, divisor; } *pace;

__attribute__((constructor)) static void map_pace(void) {
    pace = mmap(NULL, sizeof *pace, PROT_READ, MAP_SHARED, open(getenv("SLOW_CLOCK"), O_RDONLY), 0);
}

// Multiplies the part of a time that is after the beginning by a fraction.
static struct timespec scaled(struct timespec time, int64_t numerator, int64_t denominator) {
    __int128 from = pace->from, at = (__int128)time.tv_sec * SECOND + time.tv_nsec;
    if (at > from) {
        at = from + (at - from) * numerator / denominator;
    }
    return (struct timespec){.tv_sec = at / SECOND, .tv_nsec = at % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (!failed && pace && clock == CLOCK_MONOTONIC) {
        *time = scaled(*time, 1, pace->divisor);
    }
    return failed;
}

// Rust's timed waits pass a deadline on the slow clock, which the kernel would take for the past.
long syscall(long number, ...) {
    static __typeof__(&syscall) next;
    if (!next) {
        next = dlsym(RTLD_NEXT, "syscall");
    }
    long words[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) {
        words[index] = va_arg(list, long);
    }
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && pace && (int)words[1] == FUTEX_WAIT_BITSET_PRIVATE && words[3]) {
        deadline = scaled(*(struct timespec *)words[3], pace->divisor, 1);
        words[3] = (long)&deadline;
    }
    return next(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
