// The first process of each pod. It holds the pod's namespaces, and reaps its orphans.

#include <signal.h>
#include <unistd.h>

static void stop(int number) {
    _exit(0);
}

int main(void) {
    signal(SIGTERM, stop);
    signal(SIGCHLD, SIG_IGN);
    for (;;) {
        pause();
    }
}
