/* The release 5b437f14 starts no guest on Intel: it expects vendor and model to be repeated in the extended CPUID
 * leaves, as AMD does. `scripts/campaign upgrade` preloads this library, which repeats them in KVM's answer. So the
 * released program runs unchanged, and its guests see the same processor as those of later releases. */
#include <linux/kvm.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct kvm_cpuid_entry2 *leaf(struct kvm_cpuid2 *cpuid, unsigned function) {
    for (unsigned i = 0; i < cpuid->nent; i++)
        if (cpuid->entries[i].function == function) return &cpuid->entries[i];
    _exit(1); /* Every x86-64 processor has the four leaves below. */
}

int ioctl(int fd, unsigned long request, ...) {
    va_list rest;
    va_start(rest, request);
    void *argument = va_arg(rest, void *);
    va_end(rest);
    int result = syscall(SYS_ioctl, fd, request, argument);
    if (result == 0 && (unsigned)request == KVM_GET_SUPPORTED_CPUID) {
        struct kvm_cpuid_entry2 *vendor = leaf(argument, 0), *repeated = leaf(argument, 0x80000000);
        repeated->ebx = vendor->ebx;
        repeated->ecx = vendor->ecx;
        repeated->edx = vendor->edx;
        leaf(argument, 0x80000001)->eax = leaf(argument, 1)->eax;
    }
    return result;
}
