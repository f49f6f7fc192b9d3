// Usage: disk PROGRAM ARGUMENTS. Becomes the program, while a child delays, holds or fails its disk
// calls. Unlike LD_PRELOAD, seccomp reaches Go programs; unlike strace, it slows no other call.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>

#include "control.h"

#ifndef SYS_link
#define SYS_link SYS_linkat
#endif
#define NOTIFY(call) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

enum { WAITING_MAX = 1024, POLL_MS = 5 };

typedef struct {
    uint64_t id;
    int number;
    int64_t since_ms;
    int is_for_snapshot;
} Call;

static int64_t now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

// A snapshot syncs RocksDB's tables, and a checkpoint also links them.
static int is_for_snapshot(const struct seccomp_notif *request) {
    int number = request->data.nr;
    if (number != SYS_fsync && number != SYS_fdatasync) return number == SYS_link || number == SYS_linkat;
    char descriptor[64], path[4096];
    snprintf(descriptor, sizeof descriptor, "/proc/%u/fd/%d", request->pid, (int)request->data.args[0]);
    ssize_t length = readlink(descriptor, path, sizeof path);
    return length > 4 && memcmp(path + length - 4, ".sst", 4) == 0;
}

// Answers the calls that are due, and returns how many still wait.
static int answer(int listener, Control *control, Call *calls, int count) {
    int waiting = 0, hung = 0, disk = control->disk;
    for (Call *call = calls; call < calls + count; call++) {
        int syncs = call->number == SYS_fsync || call->number == SYS_fdatasync;
        int hangs = (syncs && disk == HUNG) || (call->is_for_snapshot && disk == HUNG_IN_SNAPSHOT);
        hung += hangs;
        if (hangs || (syncs && now_ms() < call->since_ms + control->sync_ms)) {
            calls[waiting++] = *call;
            continue;
        }
        struct seccomp_notif_resp response = {.id = call->id};
        if (disk == FULL) response.error = -ENOSPC;
        else response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        // This fails if a signal has interrupted the call, which then comes again.
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
    control->hung_calls = hung;
    return waiting;
}

static void supervise(int listener) {
    static Call calls[WAITING_MAX];
    Control *control = open_control();
    for (int count = 0;; count = answer(listener, control, calls, count)) {
        struct pollfd ready = {.fd = listener, .events = count < WAITING_MAX ? POLLIN : 0};
        struct seccomp_notif request = {0};
        poll(&ready, 1, count ? POLL_MS : -1);
        if ((ready.revents & POLLIN) && ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) == 0)
            calls[count++] = (Call){request.id, request.data.nr, now_ms(), is_for_snapshot(&request)};
    }
}

int main(int count, char **arguments) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        NOTIFY(SYS_fsync), NOTIFY(SYS_fdatasync), NOTIFY(SYS_link), NOTIFY(SYS_linkat),
        NOTIFY(SYS_pwrite64), NOTIFY(SYS_fallocate),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    require(count > 1, "no program");
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
    require(listener >= 0, "seccomp");
    pid_t member = getpid(), child = fork();
    require(child >= 0, "fork");
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() == member) supervise(listener);
        return 0;
    }
    execvp(arguments[1], arguments + 1);
    require(0, arguments[1]);
}
