/* Notes which functions of a program run, for code_order.py, which preloads this. x86-64 only.
 *
 * Each function's first byte is replaced by a breakpoint, whose handler marks it and puts the byte back.
 * FIRST_CALLS is a directory with the `program` and its functions' sorted `addresses`. The marks go to
 * `marks.COMMAND` there, one byte for each address. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <link.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <ucontext.h>
#include <unistd.h>

static const uint64_t *addresses;
static size_t count;
static uint8_t *base, *replaced, *marks;

static int find_base(struct dl_phdr_info *first, size_t size, void *data) {
    (void)size, (void)data;
    base = (uint8_t *)first->dlpi_addr;
    return 1;
}

static void on_breakpoint(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)info;
    uint8_t *at = (uint8_t *)--((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
    size_t low = 0, high = count;
    while (high - low > 1) {
        size_t middle = (low + high) / 2;
        *(base + addresses[middle] <= at ? &low : &high) = middle;
    }
    marks[low] = 1;
    *at = replaced[low];
}

static void check(int is_good) {
    if (!is_good) {
        perror("first_calls");
        _exit(1);
    }
}

__attribute__((constructor)) static void begin(int argc, char **argv) {
    const char *path = getenv("FIRST_CALLS");
    int directory = path ? open(path, O_PATH | O_CLOEXEC) : -1;
    struct stat own, wanted, list;
    if (argc < 2 || stat("/proc/self/exe", &own) || fstatat(directory, "program", &wanted, 0) ||
        own.st_size != wanted.st_size) {
        close(directory);
        return;
    }
    char name[64];
    snprintf(name, sizeof name, "marks.%s", argv[1]);
    int in = openat(directory, "addresses", O_RDONLY), out = openat(directory, name, O_RDWR | O_CREAT, 0600);
    check(!fstat(in, &list));
    count = list.st_size / sizeof *addresses;
    check(!ftruncate(out, count));
    addresses = mmap(NULL, list.st_size, PROT_READ, MAP_PRIVATE, in, 0);
    marks = mmap(NULL, count, PROT_READ | PROT_WRITE, MAP_SHARED, out, 0);
    replaced = malloc(count);
    check(addresses != MAP_FAILED && marks != MAP_FAILED && replaced);
    close(directory), close(in), close(out);

    dl_iterate_phdr(find_base, NULL);
    sigaction(SIGTRAP, &(struct sigaction){.sa_sigaction = on_breakpoint, .sa_flags = SA_SIGINFO}, NULL);
    uint64_t first = addresses[0] & -(uint64_t)getpagesize();
    check(!mprotect(base + first, addresses[count - 1] + 1 - first, PROT_READ | PROT_WRITE | PROT_EXEC));
    for (size_t at = 0; at < count; at++) {
        replaced[at] = base[addresses[at]];
        base[addresses[at]] = 0xcc;
    }
}
