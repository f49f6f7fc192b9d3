/* The process that holds a pod's namespaces. It ends on SIGTERM or SIGINT. With shareProcessNamespace
 * it is the pod's PID 1, and the kernel reaps its adopted children because it ignores SIGCHLD.
 * It uses no C library, so its image is this one file. */

#if defined(__x86_64__)
enum { RT_SIGACTION = 13, RT_SIGPROCMASK = 14, RT_SIGTIMEDWAIT = 128, EXIT_GROUP = 231 };

static long call(long number, long a, long b, long c, long d) {
    register long r10 __asm__("r10") = d;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10) : "rcx", "r11", "memory");
    return number;
}
#elif defined(__aarch64__)
enum { RT_SIGACTION = 134, RT_SIGPROCMASK = 135, RT_SIGTIMEDWAIT = 137, EXIT_GROUP = 94 };

static long call(long number, long a, long b, long c, long d) {
    register long x8 __asm__("x8") = number;
    register long x0 __asm__("x0") = a;
    register long x1 __asm__("x1") = b;
    register long x2 __asm__("x2") = c;
    register long x3 __asm__("x3") = d;
    __asm__ volatile("svc 0" : "+r"(x0) : "r"(x8), "r"(x1), "r"(x2), "r"(x3) : "memory");
    return x0;
}
#else
#error "the node agent supports amd64 and arm64"
#endif

enum { SIGINT = 2, SIGTERM = 15, SIGCHLD = 17, SIG_BLOCK = 0, SIG_IGN = 1 };

/* The kernel's struct sigaction: handler, flags, restorer, mask. */
static const unsigned long ignore[4] = {SIG_IGN};
static const unsigned long ending = 1UL << (SIGINT - 1) | 1UL << (SIGTERM - 1);

void _start(void) {
    call(RT_SIGPROCMASK, SIG_BLOCK, (long)&ending, 0, sizeof ending);
    call(RT_SIGACTION, SIGCHLD, (long)ignore, 0, sizeof ending);
    while (call(RT_SIGTIMEDWAIT, (long)&ending, 0, 0, sizeof ending) < 0) {
    }
    call(EXIT_GROUP, 0, 0, 0, 0);
}
