/* The layout of a guest image: stack, text, read-only data, data and BSS from 1 MiB upwards. */
ENTRY(pvh_start)

/* The precompiled standard crates refer to these symbols, but guests do not unwind. */
PROVIDE(rust_eh_personality = 0);
PROVIDE(_Unwind_Resume = 0);

PHDRS {
    note   PT_NOTE FLAGS(4);
    text   PT_LOAD FLAGS(5);
    rodata PT_LOAD FLAGS(4);
    data   PT_LOAD FLAGS(6);
}

SECTIONS {
    /* An image in the window runs at that address, and is loaded at `image_base`. */
    physical_start = DEFINED(image_base) ? image_base : 0x100000;
    . = DEFINED(image_window) ? image_window : physical_start;
    image_offset = ABSOLUTE(.) - physical_start;
    /* A guard page that the ring 0 code does not map, so that a stack overflow faults, and then the stack. The guard
       page's default address is fixed in the ring 0 code's page tables. */
    stack_guard = .;
    . += 0x1000;
    . += DEFINED(stack_bytes) ? stack_bytes : 0x40000;
    stack_top = .;

    .note.pvh : AT(ADDR(.note.pvh) - image_offset) { KEEP(*(.note.pvh)) KEEP(*(.note.lockstep)) } :note :rodata
    .rodata   : AT(ADDR(.rodata) - image_offset) { *(.rodata .rodata.*) } :rodata
    . = ALIGN(4096);
    text_start = .;
    .text     : AT(ADDR(.text) - image_offset) { *(.text.ring0) *(.text .text.*) } :text
    . = ALIGN(4096);
    text_end = .;
    .data     : AT(ADDR(.data) - image_offset) { *(.page_tables) *(.data .data.*) *(.got .got.*) } :data
    . = ALIGN(4096);
    .bss      : AT(ADDR(.bss) - image_offset) {
        *(.bss .bss.[!.]* .bss..L*) *(COMMON)
        /* Whole pages that a kernel reaches by their physical addresses, and does not map with its image. */
        unmapped_start = .;
        *(.bss..unmapped)
    } :data
    . = ALIGN(4096);
    image_end = .;

    .tls : { *(.tdata .tdata.*) *(.tbss .tbss.*) }
    /DISCARD/ : {
        *(.eh_frame .eh_frame_hdr .gcc_except_table .gcc_except_table.*)
        *(.comment) *(.note.GNU-stack) *(.note.gnu.*)
    }
}

/* What the ring 0 code needs while paging is off, and for its page tables. */
physical_pvh_start = ABSOLUTE(pvh_start) - image_offset;
physical_gdt_pointer = ABSOLUTE(gdt_pointer) - image_offset;
physical_page_map = ABSOLUTE(page_map) - image_offset;
physical_window = 0x7f000000 - image_offset;

/* Maximum end of the heap. The RAM after it is for the application. */
PROVIDE(heap_limit = DEFINED(heap_bytes) ? image_end + heap_bytes : 0xd0000000);

ASSERT(SIZEOF(.tls) == 0, "a guest has no thread-local storage")
ASSERT(DEFINED(image_base) || stack_guard == 0x100000, "the ring 0 code's page map leaves out the page at 1 MiB")
ASSERT(image_offset == 0 || stack_guard == 0x7f000000 && physical_start % 0x200000 == 0, "the ring 0 code has one window")
ASSERT(image_end - stack_guard <= 0xf00000, "the image must not have more than 15 MiB")
