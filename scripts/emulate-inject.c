/* Preloaded into QEMU by scripts/emulate, so that an interrupt that KVM injects reaches its guest only once.
 *
 * QEMU's VMRUN delivers it, and also leaves it pending as an exception. If a timer of the emulated machine expires
 * before the guest's next exit, the guest gets it again, although it has disabled interrupts. Linux then deadlocks now
 * and then. */

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

/* What Debian's QEMU 7.2 exports. */
#define OF_QEMU __attribute__((weak))
OF_QEMU void do_interrupt_x86_hardirq(void *state, int vector, int is_hardware);
OF_QEMU void do_interrupt_all(void *cpu, int vector, int is_int, int error_code, uint64_t next_ip, int is_hardware);
OF_QEMU void cpu_loop_exit_noexc(void *cpu);
OF_QEMU bool qemu_mutex_iothread_locked(void);
OF_QEMU void *qemu_get_cpu(int index);

/* Replaces do_interrupt_x86_hardirq, for a machine with one processor. */
static void deliver(void *state, int vector, int is_hardware) {
    (void)state;
    void *cpu = qemu_get_cpu(0);
    do_interrupt_all(cpu, vector, 0, 0, 0, is_hardware);
    /* Of its callers, only VMRUN does not hold this lock, and it has nothing left to do. */
    if (!qemu_mutex_iothread_locked()) cpu_loop_exit_noexc(cpu);
}

__attribute__((constructor)) static void replace(void) {
    if (!(do_interrupt_x86_hardirq && do_interrupt_all && cpu_loop_exit_noexc && qemu_mutex_iothread_locked &&
          qemu_get_cpu)) {
        fputs("amd-v: warning: this QEMU is not Debian 12's, and may deliver a guest's interrupt twice\n", stderr);
        return;
    }
    /* QEMU calls it directly, so a preloaded symbol would not do: movabs $deliver, %rax; jmp *%rax */
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    uintptr_t from = (uintptr_t)do_interrupt_x86_hardirq, to = (uintptr_t)deliver, page = from & ~(uintptr_t)4095;
    memcpy(jump + 2, &to, sizeof to);
    if (mprotect((void *)page, from + sizeof jump - page, PROT_READ | PROT_WRITE | PROT_EXEC)) {
        perror("amd-v: cannot patch QEMU");
        exit(1);
    }
    memcpy((void *)from, jump, sizeof jump);
}
