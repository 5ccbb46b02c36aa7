// With LD_PRELOAD, gives a server a volume that does one transfer of message blocks at a time.
//
// VOLUME  a directory. While it has the file `rate`, the volume moves as many megabytes a second as that says. While it has the file
//         `hung`, no direct read returns. Each direct read adds a line with its size to the file `reads`.

#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static pthread_mutex_t device = PTHREAD_MUTEX_INITIALIZER;
static int directory;

__attribute__((constructor)) static void open_directory(void) {
    directory = open(getenv("VOLUME"), O_PATH | O_CLOEXEC);
}

static void occupy_device(size_t bytes) {
    char rate[16] = {0};
    int file = openat(directory, "rate", O_RDONLY | O_CLOEXEC);
    if (file < 0) {
        return;
    }
    if (read(file, rate, sizeof rate - 1) > 0) {
        pthread_mutex_lock(&device);
        usleep(bytes / atoi(rate));
        pthread_mutex_unlock(&device);
    }
    close(file);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) {
        occupy_device(count);
    }
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}

ssize_t writev(int file, const struct iovec *pieces, int count) {
    if (fcntl(file, F_GETFL) & O_DSYNC) {
        size_t bytes = 0;
        for (int at = 0; at < count; at++) {
            bytes += pieces[at].iov_len;
        }
        occupy_device(bytes);
    }
    return syscall(SYS_writev, file, pieces, count);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DIRECT) {
        int reads = openat(directory, "reads", O_WRONLY | O_APPEND | O_CLOEXEC);
        dprintf(reads, "%zu\n", count);
        close(reads);
        while (faccessat(directory, "hung", F_OK, 0) == 0) {
            usleep(10000);
        }
        occupy_device(count);
    }
    return syscall(SYS_pread64, file, bytes, count, offset);
}
