//! Replaces `$NAME` and `${NAME…}` with the values of variables.

use std::collections::BTreeMap;

use crate::error::{Problem, Report};
use crate::node::{Node, Value};

pub(crate) type Variables = BTreeMap<String, String>;

const MAX_DEPTH: usize = 32;

/// Interpolates the values of a tree. Keys stay as they are.
pub(crate) fn tree(node: &mut Node, report: &Report) {
    if let Value::Text(text) = &node.value {
        let scopes = [&*node.origin.variables];
        match (Interpolator { scopes: &scopes, file: &node.origin.name, line: node.line, report }).text(text) {
            Ok(text) => node.value = Value::Text(text),
            Err(problem) => report.refuse(problem),
        }
    }
    for child in node.children_mut() {
        tree(child, report);
    }
}

/// The first value of a variable in these scopes.
pub(crate) fn look_up<'a>(scopes: &[&'a Variables], name: &str, report: &Report) -> Option<&'a str> {
    report.consult(name);
    scopes.iter().find_map(|scope| scope.get(name)).map(String::as_str)
}

/// Interpolates a text at one place of a file.
pub(crate) struct Interpolator<'a> {
    pub scopes: &'a [&'a Variables],
    pub file: &'a str,
    pub line: usize,
    pub report: &'a Report,
}

impl Interpolator<'_> {
    pub fn text(&self, text: &str) -> Result<String, Problem> {
        let mut output = String::new();
        self.expand(text, 0, &mut output).map_err(|message| Problem::new(Some((self.file, self.line)), message))?;
        Ok(output)
    }

    fn expand(&self, mut text: &str, depth: usize, output: &mut String) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(format!("variables are nested more than {MAX_DEPTH} deep"));
        }
        while let Some((before, rest)) = text.split_once('$') {
            output.push_str(before);
            let (name, after_name) = split_name(rest);
            text = if let Some(rest) = rest.strip_prefix('{') {
                let end = closing_brace(rest).ok_or("`${` lacks its `}`; write `$$` for a dollar sign")?;
                self.braced(&rest[..end], depth, output)?;
                &rest[end + 1..]
            } else if !name.is_empty() {
                self.variable(name, output)?;
                after_name
            } else {
                output.push('$');
                rest.strip_prefix('$').unwrap_or(rest)
            };
        }
        output.push_str(text);
        Ok(())
    }

    fn variable(&self, name: &str, output: &mut String) -> Result<(), String> {
        let value = look_up(self.scopes, name, self.report).unwrap_or_else(|| {
            let message = format!("the variable {name} is not set, so it is empty");
            self.report.warn(Problem::new(Some((self.file, self.line)), message));
            ""
        });
        self.report.spend(value.len())?;
        output.push_str(value);
        Ok(())
    }

    fn braced(&self, inside: &str, depth: usize, output: &mut String) -> Result<(), String> {
        let invalid =
            || format!("`${{{inside}}}` is no variable; write `${{NAME:-default}}`, or `$$` for a dollar sign");
        let (name, rest) = split_name(inside);
        if name.is_empty() {
            return Err(invalid());
        } else if rest.is_empty() {
            return self.variable(name, output);
        }
        let has_value =
            look_up(self.scopes, name, self.report).is_some_and(|value| !(rest.starts_with(':') && value.is_empty()));
        let (operator, argument) = rest.strip_prefix(':').unwrap_or(rest).split_at_checked(1).ok_or_else(invalid)?;
        match (operator, has_value) {
            ("-" | "?", true) => self.variable(name, output),
            ("-", false) | ("+", true) => self.expand(argument, depth + 1, output),
            ("+", false) => Ok(()),
            ("?", false) => {
                let mut reason = String::new();
                self.expand(argument, depth + 1, &mut reason)?;
                let separator = if reason.is_empty() { "" } else { ": " };
                Err(format!("the variable {name} needs a value{separator}{reason}"))
            }
            _ => Err(invalid()),
        }
    }
}

/// The name at the start of a text, which may be empty, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Braces in a default pair up, as in `${A:-{"a": 1}}`. If they cannot, the last one closes.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0_usize;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => open += 1,
            b'}' if open == 0 => return Some(index),
            b'}' => open -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}
