// Maps, moves and unmaps pages at ever new addresses, across the bounds of tables of each level.
int main(void) {
    long before = number_in("/proc/self/status", "VmPTE:");
    for (long round = 1; round <= 90; round++) {
        char *bound = (char *)(round << 39) + (round % 3 ? 1L << (12 + round % 3 * 9) : 0);
        char *at = map(bound - 2 * PAGE, 4 * PAGE, MAP_PRIVATE | MAP_FIXED_NOREPLACE, -1), *far = at + (1L << 35);
        memset(at, 1, 4 * PAGE);
        assert(!munmap(at + PAGE, 2 * PAGE) && at[0] && at[3 * PAGE]);
        assert(mremap(at, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, far) == far && *far && at[3 * PAGE]);
        assert(!munmap(far, PAGE) && !munmap(at, 4 * PAGE));
        // The TLB has forgotten the freed tables.
        assert(!map(at, 4 * PAGE, MAP_PRIVATE | MAP_FIXED_NOREPLACE, -1)[3 * PAGE] && !munmap(at, 4 * PAGE));
    }
    assert(number_in("/proc/self/status", "VmPTE:") <= before + 16);
}
