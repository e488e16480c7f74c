//! Generates a C program with random functions in assembly, which follow no calling convention: any register or flag
//! may be in use across any jump, call or fault. For each function, it prints a hash of the registers, the flags, the
//! memory, the red zone, and all that its signal handler has seen.

use lockstep_kernels::random::Random;

/// Registers with 64, 32 and 8 bits. `rsi` points to memory, and `rsp` to the counters of loops.
const REGISTERS: [[&str; 3]; 10] = [
    ["rax", "eax", "al"],
    ["rcx", "ecx", "cl"],
    ["rdx", "edx", "dl"],
    ["rbx", "ebx", "bl"],
    ["rbp", "ebp", "bpl"],
    ["rdi", "edi", "dil"],
    ["r8", "r8d", "r8b"],
    ["r11", "r11d", "r11b"],
    ["r12", "r12d", "r12b"],
    ["r15", "r15d", "r15b"],
];
const CONDITIONS: [&str; 10] = ["o", "b", "ae", "e", "ne", "be", "s", "p", "l", "g"];

/// `#a` and `#b` are registers of one random size, `#A` and `#B` all of them, `#e` the lower half of the first, `#l` its
/// lowest byte, `#?` a condition, `#n` a small number, and `#L` a new label. None leaves a flag undefined but AF.
const STATEMENTS: [&str; 30] = [
    "add #a, #b",
    "sub #a, #n",
    "adc #a, #b",
    "sbb #a, #n",
    "xor #a, #b",
    "cmp #a, #b",
    "test #a, #b",
    "inc #a",
    "neg #a",
    "rcl #a, 1",
    "shl #a, 0",
    "mov #a, #b",
    "mov #e, #n",
    "lea #A, [#B + #n]",
    "cmov#? #A, #B",
    "set#? #l",
    "cmc",
    "nop",
    "xchg #a, #b",
    "mov #a, [rsi]",
    "add [rsi + #n], #a",
    "adc #a, [rip + memory + #n]",
    "xchg #A, [rsp - 128 + #n]",
    // Faults. The handler continues after the instruction, whose length it takes to be 3.
    "mov eax, [r9]",
    "div r9",
    "call mix",
    "call r10",
    "call [rip + pointer]",
    // `getppid`, whose result differs.
    "mov eax, 110; syscall; mov eax, #n",
    "j#? #L; lock; #L: inc dword ptr [rsi]",
];

/// The same, with `#.` for a block of statements, `#,` for a single one, and `#c` for a counter of its own.
const STRUCTURES: [&str; 12] = [
    "j#? #L; #.; #L:",
    "mov #c, 11; #L: #.; dec #c; jnz #L",
    "mov #c, 3; #L: #.; sub #c, 1; {disp32} jnz #L",
    "mov #c, 9; #L: dec #c; jz #Lend; #.; jmp #L; #Lend:",
    "mov #c, 5; jmp #Lin; #L: #.; #Lin: #.; dec #c; jnz #L",
    // A switch in a loop, whose cases use the flags.
    "mov #c, 4; #L: #.; set#? #l; movzx #e, #l; jmp [#Ltable + #A * 8]; #La: adc #b, #n; #Lb: #.; dec #c; jnz #L; \
     .pushsection .data; .balign 8; #Ltable: .quad #La, #Lb; .popsection",
    // A call that takes an argument in r11, at the head of a loop.
    "mov #c, 3; #L: call r10; #.; dec #c; {disp32} jnz #L",
    // Jumps to computed addresses, which appear nowhere in the file.
    "mov #c, 3; lea #A, [r13 + #Lin + 0x10000000]; j#? #L; jmp #A; #L: #,; #Lin: #.; dec #c; jnz #L",
    "mov #c, 3; lea #A, [r13 + #Lin + 0x10000000]; j#? #L; jmp #A; #L: call mix; #,; #Lin: dec #c; jnz #L",
    // Data that looks like a loop with `rdtsc` after it.
    "jmp #Lend; #L: add eax, 0x12345678; jnz #L; rdtsc; nop; #Lend: add #A, [rip + #L]; add #B, [rip + #L + 1]",
    "jmp #Lend; #L: add eax, 0x12345678; jnz #L; rdtsc; nop; #Lend: lea #A, [rip + #L]; mov #A, [#A + 1]",
    "call #Lend; #L: add eax, 0x12345678; jnz #L; rdtsc; nop; #Lend: pop #A; mov #A, [#A + 1]",
];

struct Generator {
    random: Random,
    labels: u32,
}

impl Generator {
    /// `depth`: how many structures may still be nested.
    fn block(&mut self, depth: usize) -> String {
        let statements: Vec<String> = (0..=self.random.index(4)).map(|_| self.statement(depth)).collect();
        statements.join("; ")
    }

    fn statement(&mut self, depth: usize) -> String {
        let random = &mut self.random;
        let template = if depth > 0 && random.one_in(2) { random.pick(&STRUCTURES) } else { random.pick(&STATEMENTS) };
        let (a, b, size) = (random.pick(&REGISTERS), random.pick(&REGISTERS), random.index(3));
        self.labels += 1;
        let (label, mut parts) = (self.labels, template.split('#'));
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            text += &match &part[..1] {
                "a" => a[size].into(),
                "b" => b[size].into(),
                "A" => a[0].into(),
                "B" => b[0].into(),
                "e" => a[1].into(),
                "l" => a[2].into(),
                "?" => self.random.pick(&CONDITIONS).to_string(),
                "n" => self.random.index(112).to_string(),
                "L" => format!(".L{label}_"),
                "c" if depth == 1 => "r14d".into(),
                "c" => format!("dword ptr [rsp + {}]", 8 * depth),
                "," => self.statement(0),
                _ => self.block(depth - 1),
            };
            text += &part[1..];
        }
        text
    }
}

/// The program's source. It must be linked at a fixed address.
pub fn program(seed: u64, functions: usize) -> String {
    let mut generator = Generator { random: Random::new(seed), labels: 0 };
    let bodies = (0..functions).map(|index| format!("FUNCTION({index}, \"{}\")\n", generator.block(1 + index % 3)));
    include_str!("harness.c").to_owned() + &bodies.collect::<String>()
}
