/* Linked into a program that is built with -Cprofile-generate. Such a program writes its counts when it
 * exits, but loads kill their servers: so this writes them to $KEEP_COUNTS/PID.profraw while it runs.
 * The processes of one load must share a PID namespace, or they overwrite each other's files. */
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define PERIOD_SECONDS 3

void __llvm_profile_set_filename(const char *name);
int __llvm_profile_write_file(void);

static char part[PATH_MAX], whole[PATH_MAX];

static void *keep(void *unused) {
    for (;;) {
        sleep(PERIOD_SECONDS);
        __llvm_profile_set_filename(part);
        if (__llvm_profile_write_file() == 0) rename(part, whole);
        __llvm_profile_set_filename("/dev/null");
    }
    return unused;
}

__attribute__((constructor)) static void start(void) {
    const char *directory = getenv("KEEP_COUNTS");
    pthread_t thread;
    if (!directory) return;
    snprintf(part, sizeof part, "%s/%d.part", directory, getpid());
    snprintf(whole, sizeof whole, "%s/%d.profraw", directory, getpid());
    if (pthread_create(&thread, NULL, keep, NULL) != 0) abort();
}
