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
    . = DEFINED(image_base) ? image_base : 0x100000;
    /* A guard page that the ring 0 code does not map, so that a stack overflow faults, and then the stack. The guard
       page's default address is fixed in the ring 0 code's page tables. */
    stack_guard = .;
    . += 0x1000;
    . += 0x40000;
    stack_top = .;

    .note.pvh : { KEEP(*(.note.pvh)) } :note :rodata
    .rodata   : { *(.rodata .rodata.*) } :rodata
    . = ALIGN(4096);
    .text     : { *(.text.ring0) *(.text .text.*) } :text
    . = ALIGN(4096);
    .data     : { *(.page_tables) *(.data .data.*) *(.got .got.*) } :data
    . = ALIGN(4096);
    .bss      : { *(.bss .bss.*) *(COMMON) } :data
    . = ALIGN(4096);
    image_end = .;

    .tls : { *(.tdata .tdata.*) *(.tbss .tbss.*) }
    /DISCARD/ : {
        *(.eh_frame .eh_frame_hdr .gcc_except_table .gcc_except_table.*)
        *(.comment) *(.note.GNU-stack) *(.note.gnu.*)
    }
}

/* Maximum end of the heap. The RAM after it is for the application. */
PROVIDE(heap_limit = DEFINED(heap_bytes) ? image_end + heap_bytes : 0xd0000000);

ASSERT(SIZEOF(.tls) == 0, "a guest has no thread-local storage")
ASSERT(DEFINED(image_base) || stack_guard == 0x100000, "the ring 0 code's page map leaves out the page at 1 MiB")
ASSERT(image_end - stack_guard <= 0xf00000, "the image must not have more than 15 MiB")
