//! Describes the registers to gdb, and lays them out in that order.

use std::fmt::Write;

use gdbstub::arch::Arch;
use lockstep_abi::inquiry::SELECTORS;
use lockstep_machine::machine::run::debug::Registers;

/// x86-64 under Linux. [`description`] has its registers.
pub enum Linux64 {}

impl Arch for Linux64 {
    type Usize = u64;
    type Registers = Packet;
    type BreakpointKind = usize;
    type RegId = ();
}

/// The bytes of all registers; `None` for those that are not known.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Packet {
    rip: u64,
    bytes: Vec<Option<u8>>,
}

impl gdbstub::arch::Registers for Packet {
    type ProgramCounter = u64;

    fn pc(&self) -> u64 {
        self.rip
    }

    fn gdb_serialize(&self, write_byte: impl FnMut(Option<u8>)) {
        self.bytes.iter().copied().for_each(write_byte);
    }

    /// gdb's request is refused afterwards.
    fn gdb_deserialize(&mut self, _: &[u8]) -> Result<(), ()> {
        Ok(())
    }
}

/// The types that gdb does not know by itself.
const FLAGS: &str = r#"<flags id="flags" size="4">
<field name="CF" start="0" end="0"/><field name="PF" start="2" end="2"/><field name="AF" start="4" end="4"/>
<field name="ZF" start="6" end="6"/><field name="SF" start="7" end="7"/><field name="TF" start="8" end="8"/>
<field name="IF" start="9" end="9"/><field name="DF" start="10" end="10"/><field name="OF" start="11" end="11"/>
</flags>"#;
const VECTORS: &str = r#"<vector id="v4f" type="ieee_single" count="4"/><vector id="v2d" type="ieee_double" count="2"/>
<vector id="v16i8" type="int8" count="16"/><vector id="v8i16" type="int16" count="8"/>
<vector id="v4i32" type="int32" count="4"/><vector id="v2i64" type="int64" count="2"/>
<union id="vec128"><field name="v4_float" type="v4f"/><field name="v2_double" type="v2d"/>
<field name="v16_int8" type="v16i8"/><field name="v8_int16" type="v8i16"/><field name="v4_int32" type="v4i32"/>
<field name="v2_int64" type="v2i64"/><field name="uint128" type="uint128"/></union>"#;

/// The target description, in the order of [`Packet::of`].
pub fn description(has_avx: bool) -> String {
    let registers = |names: &str, bits: u32, kind: &str, group: &str| {
        let register = |name| format!(r#"<reg name="{name}" bitsize="{bits}" type="{kind}" group="{group}"/>"#);
        names.split_whitespace().map(register).collect::<String>()
    };
    let numbered =
        |count, before: &str, after: &str| (0..count).map(|n| format!("{before}{n}{after} ")).collect::<String>();
    let core = [
        FLAGS.into(),
        registers("rax rbx rcx rdx rsi rdi", 64, "int64", "general"),
        registers("rbp rsp", 64, "data_ptr", "general"),
        registers("r8 r9 r10 r11 r12 r13 r14 r15", 64, "int64", "general"),
        registers("rip", 64, "code_ptr", "general"),
        registers("eflags", 32, "flags", "general"),
        registers("cs ss ds es fs gs", 32, "int32", "general"),
        registers(&numbered(8, "st", ""), 80, "i387_ext", "float"),
        registers("fctrl fstat ftag fiseg fioff foseg fooff fop", 32, "int", "float"),
    ];
    let sse = [
        VECTORS.into(),
        registers(&numbered(16, "xmm", ""), 128, "vec128", "vector"),
        registers("mxcsr", 32, "int", "vector"),
    ];
    let features = [
        ("core", core.concat()),
        ("sse", sse.concat()),
        ("linux", registers("orig_rax", 64, "int", "system")),
        ("segments", registers("fs_base gs_base", 64, "int", "general")),
        ("avx", registers(&numbered(16, "ymm", "h"), 128, "uint128", "vector")),
    ];
    let mut text = "<target><architecture>i386:x86-64</architecture><osabi>GNU/Linux</osabi>".to_owned();
    for (name, contents) in features.iter().filter(|(name, _)| has_avx || *name != "avx") {
        let _ = write!(text, r#"<feature name="org.gnu.gdb.i386.{name}">{contents}</feature>"#);
    }
    text + "</target>"
}

/// The x87 tag word. An XSAVE area only says which registers are empty.
fn tag_word(float: &[u8]) -> u32 {
    const VALID: u32 = 0;
    const ZERO: u32 = 1;
    const SPECIAL: u32 = 2;
    const EMPTY: u32 = 3;
    let top = usize::from(float[3] >> 3 & 7);
    let tag = |register: usize| {
        let value = &float[32 + 16 * ((register + 8 - top) % 8)..][..10];
        match u16::from_le_bytes([value[8], value[9]]) & 0x7fff {
            _ if float[4] >> register & 1 == 0 => EMPTY,
            0 if value[..8] == [0; 8] => ZERO,
            1..0x7fff if value[7] >> 7 == 1 => VALID,
            _ => SPECIAL,
        }
    };
    (0..8).map(|register| tag(register) << (2 * register)).sum()
}

impl Packet {
    /// Lays out the registers of a thread.
    pub fn of(registers: &Registers, has_avx: bool) -> Self {
        let Registers { general, xmm, float, bases } = registers;
        let mut bytes = Vec::new();
        // A register of `width` bytes, of which `value` has the lower ones.
        let mut put = |width: usize, value: Option<&[u8]>| {
            bytes.extend((0..width).map(|index| value.map(|value| value.get(index).copied().unwrap_or(0))));
        };
        let part = |at: usize, length: usize| float.as_ref().map(|float| &float[at..at + length]);
        // gdb has rbp before rsp.
        let mut general = *general;
        general.swap(6, 7);
        general[..17].iter().for_each(|value| put(8, Some(&value.to_le_bytes())));
        [general[17], SELECTORS.0, SELECTORS.1, 0, 0, 0, 0].iter().for_each(|value| put(4, Some(&value.to_le_bytes())));
        (0..8).for_each(|index| put(10, part(32 + 16 * index, 10)));
        put(4, part(0, 2));
        put(4, part(2, 2));
        put(4, float.as_deref().map(|float| tag_word(float).to_le_bytes()).as_ref().map(|word| &word[..]));
        // The last instruction and its operand, which are not part of a recording.
        put(20, part(0, 0));
        put(xmm.len(), Some(xmm));
        put(4, part(24, 4));
        put(8, Some(&u64::MAX.to_le_bytes()));
        put(16, bases.map(|bases| bases.map(u64::to_le_bytes).concat()).as_deref());
        if has_avx {
            put(256, part(576, 256));
        }
        Packet { rip: general[16], bytes }
    }
}
