//! Checks and splits the paths of nodes.

/// Whether this can be the path of a node. It must be absolute, without empty, `.` or `..` components and without a
/// slash at its end. Characters that ZooKeeper refuses are not allowed either: control characters, surrogates (so
/// everything beyond the basic plane), private use and specials.
pub fn is_valid(path: &str) -> bool {
    let Some(rest) = path.strip_prefix('/') else { return false };
    rest.is_empty() || rest.split('/').all(is_component)
}

fn is_component(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.chars().all(is_allowed)
}

fn is_allowed(character: char) -> bool {
    !matches!(character,
        '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..='\u{ffff}' | '\u{10000}'..)
}

/// Whether this is a path of the ensemble's own nodes, which cannot be created or deleted.
pub fn is_special(path: &str) -> bool {
    matches!(path, "/" | "/zookeeper" | "/zookeeper/quota" | "/zookeeper/config")
}

/// Splits a path into the parent's path and the name. The parent is `/` for children of the root. Returns `None` if
/// there is no slash.
pub fn split(path: &str) -> Option<(&str, &str)> {
    let (parent, name) = path.rsplit_once('/')?;
    Some((if parent.is_empty() { "/" } else { parent }, name))
}

/// The parent's path of an existing node. The root has none.
pub fn parent(path: &str) -> Option<&str> {
    if path == "/" { None } else { split(path).map(|(parent, _)| parent) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_paths_and_others() {
        for path in ["/", "/a", "/a/b c", "/a/..b", "/é/日本"] {
            assert!(is_valid(path), "{path}");
        }
        for path in
            ["", "a", "/a/", "//", "/a//b", "/.", "/a/..", "/a/./b", "/a\0", "/a\n", "/a\u{7f}", "/\u{f000}", "/😀"]
        {
            assert!(!is_valid(path), "{path:?}");
        }
    }

    #[test]
    fn paths_come_apart_at_the_last_slash() {
        assert_eq!(split("/a"), Some(("/", "a")));
        assert_eq!(split("/a/b"), Some(("/a", "b")));
        assert_eq!(split("/a/"), Some(("/a", "")));
        assert_eq!(split("a"), None);
        assert_eq!((parent("/"), parent("/a"), parent("/a/b")), (None, Some("/"), Some("/a")));
    }
}
