//! Without a build script, cargo ignores `[build-dependencies]`, which give the procedural macros their features.

fn main() {}
