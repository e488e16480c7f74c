//! Lists of names in messages.

/// "`a`, `b`".
pub fn quoted<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|name| format!("`{name}`"))).join(", ")
}

/// "`a`", "`a` and `b`", or "`a`, `b` and `c`".
pub fn listed(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and `{last}`", quoted(others)),
        _ => quoted(names),
    }
}
