//! The state of a virtual processor as plain numbers, without KVM's structures and their padding.

use bincode::{Decode, Encode};
use kvm_bindings::{
    KVM_VCPUEVENT_VALID_NMI_PENDING, KVM_VCPUEVENT_VALID_SHADOW, KVM_X86_SHADOW_INT_MOV_SS, KVM_X86_SHADOW_INT_STI,
    kvm_debugregs, kvm_dtable, kvm_regs, kvm_segment, kvm_sregs, kvm_vcpu_events, kvm_xsave,
};

/// Bytes of the FPU's state in `KVM_GET_XSAVE`.
pub const XSAVE_BYTES: usize = 4096;
/// The interrupt flag in `rflags`.
const INTERRUPT_FLAG: u64 = 1 << 9;

/// A processor between two instructions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VcpuState {
    /// The general registers, in the order of [`REGISTER_NAMES`](super::digest::REGISTER_NAMES).
    pub registers: [u64; 18],
    /// cs, ds, es, fs, gs, ss, tr, ldt.
    pub segments: [Segment; 8],
    /// gdt, idt: base and limit.
    pub tables: [(u64, u16); 2],
    /// cr0, cr2, cr3, cr4, cr8, efer, APIC base.
    pub control: [u64; 7],
    /// The interrupt that is being injected, one bit per vector.
    pub interrupt_bitmap: [u64; 4],
    /// dr0 to dr3, dr6, dr7.
    pub debug: [u64; 6],
    /// Exceptions and interrupts that are pending or being delivered.
    pub events: Events,
    /// The model-specific registers that guests may use, by their index.
    pub msrs: Vec<(u32, u64)>,
    /// x87, SSE and AVX registers in the layout of XSAVE, [`XSAVE_BYTES`] long. Bytes 504 to 511 have XCR0.
    pub xsave: Vec<u8>,
}

/// `EFER`: the processor is in long mode.
const EFER_LMA: u64 = 1 << 10;

/// The system registers in a form that KVM accepts. Outside long mode, the L bit of a code segment has no effect. A
/// guest can load it, but KVM refuses a state that has it.
pub(crate) fn returnable_sregs(mut s: kvm_sregs) -> kvm_sregs {
    if s.efer & EFER_LMA == 0 {
        s.cs.l = 0;
    }
    s
}

/// The events in a form that KVM accepts. lockstep does not enable `KVM_CAP_EXCEPTION_PAYLOAD`, so KVM reports a
/// pending exception as injected, too, and that is sufficient.
pub(crate) fn returnable_events(mut e: kvm_vcpu_events) -> kvm_vcpu_events {
    e.exception.pending = 0;
    e
}

/// The events without what depends on the host. KVM reports the numbers of the last exception and interrupt also when
/// none is in flight, and a fault of the host during their delivery changes them.
pub(super) fn defined_events(mut e: kvm_vcpu_events) -> kvm_vcpu_events {
    if e.exception.injected == 0 {
        e.exception = Default::default();
    }
    if e.interrupt.injected == 0 {
        (e.interrupt.nr, e.interrupt.soft) = (0, 0);
    }
    e.interrupt.shadow = shadow(&e);
    e
}

/// The system registers without what VT-x leaves undefined in an unusable segment: all but its selector, and the base
/// of `fs` and `gs`.
pub(super) fn defined_sregs(mut s: kvm_sregs) -> kvm_sregs {
    let bases = (s.fs.base, s.gs.base);
    for segment in [&mut s.ds, &mut s.es, &mut s.fs, &mut s.gs, &mut s.ss, &mut s.ldt] {
        // In long mode a null selector is unusable, whatever the kind of KVM reports for it.
        if segment.unusable != 0 || segment.present == 0 || segment.selector & !3 == 0 && s.efer & EFER_LMA != 0 {
            *segment = kvm_segment { selector: segment.selector, unusable: 1, ..Default::default() };
        }
    }
    (s.fs.base, s.gs.base) = bases;
    s
}

/// The segment that the first eight bytes of a descriptor describe.
pub(super) fn segment(selector: u16, descriptor: u64) -> kvm_segment {
    let bits = |at: u32, count: u32| (descriptor >> at & ((1 << count) - 1)) as u8;
    let limit = (descriptor & 0xffff | descriptor >> 32 & 0xf_0000) as u32;
    kvm_segment {
        base: descriptor >> 16 & 0xff_ffff | descriptor >> 56 << 24,
        limit: if bits(55, 1) == 1 { limit << 12 | 0xfff } else { limit },
        selector,
        type_: bits(40, 4),
        s: bits(44, 1),
        dpl: bits(45, 2),
        present: bits(47, 1),
        avl: bits(52, 1),
        l: bits(53, 1),
        db: bits(54, 1),
        g: bits(55, 1),
        unusable: 0,
        padding: 0,
    }
}

/// A segment register with its hidden part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Segment {
    /// Base address.
    pub base: u64,
    /// Limit in bytes.
    pub limit: u32,
    /// Selector.
    pub selector: u16,
    /// type, present, dpl, db, s, l, g, avl, unusable.
    pub attributes: [u8; 9],
}

/// Whether interrupts are blocked for the next instruction, after an `sti` or a `mov ss`: 0 or 2.
///
/// The value does not say which of the two it was, because AMD-V has one bit for both, and the state must be the same
/// on every host.
pub(super) fn shadow(events: &kvm_vcpu_events) -> u8 {
    if events.interrupt.shadow == 0 { 0 } else { KVM_X86_SHADOW_INT_STI as u8 }
}

/// The contents of `KVM_GET_VCPU_EVENTS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Events {
    /// Exception: injected, vector, has an error code, pending.
    pub exception: [u8; 4],
    /// The exception's error code.
    pub error_code: u32,
    /// Interrupt: injected, vector, is a software interrupt, interrupts are blocked for the next instruction (0 or 2).
    pub interrupt: [u8; 4],
    /// NMI: injected, pending, masked.
    pub nmi: [u8; 3],
}

impl VcpuState {
    /// Whether the processor is delivering an exception or an interrupt, or blocks interrupts for one instruction.
    pub(super) fn has_event_in_flight(&self) -> bool {
        let Events { exception, interrupt, nmi, .. } = self.events;
        [exception[0], exception[3], interrupt[0], interrupt[3], nmi[0], nmi[1]] != [0; 6]
    }

    /// Converts KVM's structures.
    pub(super) fn from_kvm(
        r: &kvm_regs,
        s: &kvm_sregs,
        d: &kvm_debugregs,
        e: &kvm_vcpu_events,
        xsave: &kvm_xsave,
        msrs: Vec<(u32, u64)>,
    ) -> Self {
        VcpuState {
            registers: registers(r),
            segments: [s.cs, s.ds, s.es, s.fs, s.gs, s.ss, s.tr, s.ldt].map(Segment::from),
            tables: [(s.gdt.base, s.gdt.limit), (s.idt.base, s.idt.limit)],
            control: [s.cr0, s.cr2, s.cr3, s.cr4, s.cr8, s.efer, s.apic_base],
            interrupt_bitmap: s.interrupt_bitmap,
            debug: [d.db[0], d.db[1], d.db[2], d.db[3], d.dr6, d.dr7],
            events: Events {
                exception: [e.exception.injected, e.exception.nr, e.exception.has_error_code, e.exception.pending],
                error_code: e.exception.error_code,
                interrupt: [e.interrupt.injected, e.interrupt.nr, e.interrupt.soft, shadow(e)],
                nmi: [e.nmi.injected, e.nmi.pending, e.nmi.masked],
            },
            msrs,
            xsave: xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect(),
        }
    }

    /// The general registers for KVM.
    pub(super) fn regs(&self) -> kvm_regs {
        let [rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags] =
            self.registers;
        kvm_regs { rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags }
    }

    /// The system registers for KVM.
    pub(super) fn sregs(&self) -> kvm_sregs {
        let [cs, ds, es, fs, gs, ss, tr, ldt] = self.segments.map(kvm_segment::from);
        let [gdt, idt] = self.tables.map(|(base, limit)| kvm_dtable { base, limit, ..Default::default() });
        let [cr0, cr2, cr3, cr4, cr8, efer, apic_base] = self.control;
        let interrupt_bitmap = self.interrupt_bitmap;
        kvm_sregs {
            cs,
            ds,
            es,
            fs,
            gs,
            ss,
            tr,
            ldt,
            gdt,
            idt,
            cr0,
            cr2,
            cr3,
            cr4,
            cr8,
            efer,
            apic_base,
            interrupt_bitmap,
        }
    }

    /// The debug registers for KVM.
    pub(super) fn debug_registers(&self) -> kvm_debugregs {
        let [d0, d1, d2, d3, dr6, dr7] = self.debug;
        kvm_debugregs { db: [d0, d1, d2, d3], dr6, dr7, ..Default::default() }
    }

    /// The events for KVM.
    pub(super) fn vcpu_events(&self) -> kvm_vcpu_events {
        let mut events = kvm_vcpu_events {
            flags: KVM_VCPUEVENT_VALID_NMI_PENDING | KVM_VCPUEVENT_VALID_SHADOW,
            ..Default::default()
        };
        let own = &self.events;
        let e = &mut events.exception;
        [e.injected, e.nr, e.has_error_code, e.pending] = own.exception;
        e.error_code = own.error_code;
        let i = &mut events.interrupt;
        [i.injected, i.nr, i.soft, i.shadow] = own.interrupt;
        if i.shadow != 0 && self.registers[17] & INTERRUPT_FLAG == 0 {
            // VT-x refuses to enter a guest that is in the shadow of an `sti` with interrupts off.
            i.shadow = KVM_X86_SHADOW_INT_MOV_SS as u8;
        }
        let n = &mut events.nmi;
        [n.injected, n.pending, n.masked] = own.nmi;
        events
    }

    /// The FPU's state for KVM; `None` if its size is wrong.
    pub(super) fn kvm_xsave(&self) -> Option<kvm_xsave> {
        let mut xsave = kvm_xsave::default();
        let (words, rest) = self.xsave.as_chunks::<4>();
        if words.len() != xsave.region.len() || !rest.is_empty() {
            return None;
        }
        xsave.region.iter_mut().zip(words).for_each(|(to, from)| *to = u32::from_le_bytes(*from));
        Some(xsave)
    }
}

/// The general registers, in the order of [`REGISTER_NAMES`](super::digest::REGISTER_NAMES).
pub(super) fn registers(r: &kvm_regs) -> [u64; 18] {
    [
        r.rax, r.rbx, r.rcx, r.rdx, r.rsi, r.rdi, r.rsp, r.rbp, r.r8, r.r9, r.r10, r.r11, r.r12, r.r13, r.r14, r.r15,
        r.rip, r.rflags,
    ]
}

impl From<kvm_segment> for Segment {
    fn from(s: kvm_segment) -> Self {
        Segment {
            base: s.base,
            limit: s.limit,
            selector: s.selector,
            attributes: [s.type_, s.present, s.dpl, s.db, s.s, s.l, s.g, s.avl, s.unusable],
        }
    }
}

impl From<Segment> for kvm_segment {
    fn from(own: Segment) -> Self {
        let [type_, present, dpl, db, s, l, g, avl, unusable] = own.attributes;
        kvm_segment {
            base: own.base,
            limit: own.limit,
            selector: own.selector,
            type_,
            present,
            dpl,
            db,
            s,
            l,
            g,
            avl,
            unusable,
            padding: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_event_in_flight_has_a_number() {
        let mut events = kvm_vcpu_events::default();
        (events.exception.nr, events.interrupt.nr) = (14, 32);
        assert_eq!(defined_events(events), kvm_vcpu_events::default());
        (events.exception.injected, events.interrupt.injected) = (1, 1);
        assert_eq!(defined_events(events), events);
    }

    #[test]
    fn an_unusable_segment_has_only_a_selector_and_perhaps_a_base() {
        let with = |limit| {
            let segment = kvm_segment { base: 7, limit, dpl: limit as u8, unusable: 1, ..Default::default() };
            defined_sregs(kvm_sregs { ds: segment, fs: segment, ..Default::default() })
        };
        assert_eq!(with(0), with(3));
        assert_eq!((with(3).fs.base, with(3).ds.base), (7, 0));
    }
}
