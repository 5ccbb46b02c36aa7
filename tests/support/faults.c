// With LD_PRELOAD, gives a server a slow disk, slow lookups or another path to a peer. None needs root.
//
// SLOW_DISK_FLAG          while this file exists, each synced write takes as many milliseconds longer as it says, or 3000
// UNEVEN_SYNC_MS          each fdatasync takes up to this much longer, partly before and partly after it reaches the disk
// FAILING_SYNC_FLAG       the next fdatasync of a write-ahead log deletes this file, if it exists, and fails
// SLOW_NAME               each lookup of this host name takes 4 s, and returns 127.0.0.1
// DETOUR_FROM, DETOUR_TO  lists of ports; connections to one in the first are made to its counterpart in the second

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static void wait_for_disk(void) {
    const char *flag = getenv("SLOW_DISK_FLAG");
    int file = flag ? open(flag, O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        char text[16] = {0};
        int milliseconds = read(file, text, sizeof text - 1) > 0 ? atoi(text) : 3000;
        close(file);
        usleep(milliseconds * 1000);
    }
}

int fsync(int file) {
    wait_for_disk();
    return syscall(SYS_fsync, file);
}

static void wait_unevenly(void) {
    const char *most = getenv("UNEVEN_SYNC_MS");
    if (most) {
        usleep(random() % (atoi(most) * 500));
    }
}

static int takes_failure(int file) {
    const char *flag = getenv("FAILING_SYNC_FLAG");
    // The thread that extends the log with zeros ignores errors, and its descriptor appends.
    if (!flag || fcntl(file, F_GETFL) & O_APPEND) {
        return 0;
    }
    char link[32], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path);
    return length > 4 && memcmp(path + length - 4, ".log", 4) == 0 && unlink(flag) == 0;
}

int fdatasync(int file) {
    wait_for_disk();
    wait_unevenly();
    int result = syscall(SYS_fdatasync, file), error = errno;
    wait_unevenly();
    if (takes_failure(file)) {
        result = -1, error = EIO;
    }
    errno = error;
    return result;
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) {
        wait_for_disk();
    }
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}

ssize_t writev(int file, const struct iovec *pieces, int count) {
    if (fcntl(file, F_GETFL) & O_DSYNC) {
        wait_for_disk();
    }
    return syscall(SYS_writev, file, pieces, count);
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    char *from = getenv("DETOUR_FROM"), *to = getenv("DETOUR_TO");
    struct sockaddr_in detour;
    if (from && to && address->sa_family == AF_INET) {
        detour = *(const struct sockaddr_in *)address;
        for (long port; (port = strtol(from, &from, 10));) {
            long other = strtol(to, &to, 10);
            if (detour.sin_port == htons(port)) {
                detour.sin_port = htons(other);
                address = (const struct sockaddr *)&detour;
                break;
            }
        }
    }
    return syscall(SYS_connect, socket, address, length);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    const char *slow = getenv("SLOW_NAME");
    if (name && slow && strcmp(name, slow) == 0) {
        sleep(4);
        name = "127.0.0.1";
    }
    __typeof__(&getaddrinfo) next = dlsym(RTLD_NEXT, "getaddrinfo");
    return next(name, service, hints, found);
}
