// Changes random ranges of pages, which lie in several page tables. No page may keep its old contents or rights.
#include <setjmp.h>

enum { PAGES = 24, STRIDE = 128 * 4096 };
static sigjmp_buf back;
static void on_fault(int signal) { siglongjmp(back, 1); }
static int load(volatile char *at) { if (sigsetjmp(back, 1)) return -1; return *at; }
static int stores(volatile char *at, char value) { if (sigsetjmp(back, 1)) return 0; *at = value; return 1; }

int main(void) {
    char *all = map(0, PAGES * STRIDE, MAP_PRIVATE, -1), values[PAGES] = {}, rights[PAGES];
    memset(rights, PROT_READ | PROT_WRITE, PAGES);
    signal(SIGSEGV, on_fault);
    for (int round = 0; round < 300; round++) {
        int first = rand() % PAGES, count = 1 + rand() % (PAGES - first), new = "\0\1\3\3"[rand() % 4], kind = rand() % 4;
        char *start = all + first * STRIDE;
        if (kind == 0) OK(mprotect(start, count * STRIDE, new));
        if (kind == 1) OK((long)mmap(start, count * STRIDE, new, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0));
        if (kind == 2) OK(madvise(start, count * STRIDE, MADV_DONTNEED));
        if (kind <= 1) memset(rights + first, new, count);
        if (kind == 1 || kind == 2) memset(values + first, 0, count);
        int is_child = kind == 3 && !OK(fork());
        for (int page = 0; page < PAGES; page++) {
            assert(load(all + page * STRIDE) == (rights[page] ? values[page] : -1));
            if (rand() % 2) continue;
            char value = 1 + rand() % 100 + is_child;
            assert(stores(all + page * STRIDE, value) == !!(rights[page] & PROT_WRITE));
            if (rights[page] & PROT_WRITE) values[page] = value;
        }
        if (is_child) _exit(0);
        if (kind == 3) assert(!wait_status());
    }
}
