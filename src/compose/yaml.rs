//! Builds trees from the YAML parser's events: aliases, merge keys, tags, and the types of plain scalars.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, StrInput};

use crate::error::{Problem, Report};
use crate::node::{Node, Origin, Tag, Value};

/// All later passes recurse, so this bounds their stacks too.
const MAX_DEPTH: usize = 64;
/// Text that is copied from a web page often has it.
pub(crate) const NO_BREAK_SPACE: char = '\u{a0}';
pub(crate) const NO_BREAK_ADVICE: &str =
    "YAML takes a no-break space (U+00A0) for a letter, so replace it with a space";

/// Whether a line has one where YAML expects a space: in its indentation, or after its first key or dash.
pub(crate) fn has_misplaced_space(line: &str) -> bool {
    let line = line.trim_start_matches([' ', '-']);
    let after_key = line.split_once(':').filter(|_| !line.starts_with('#')).map_or("", |(_, rest)| rest);
    line.starts_with(NO_BREAK_SPACE) || after_key.starts_with(NO_BREAK_SPACE) || after_key.trim_matches(' ') == "\u{a0}"
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    // Docker Compose accepts a closing bracket in any column, and people rely on it.
    Parser::new_from_str_with_options(text, granit_parser::options! { strict_indentation: false })
}

/// Docker Compose also accepts a comment right after a quote or bracket. Only the parser knows which `#` is one.
fn with_spaces_before_comments<'a>(text: &'a str, report: &Report) -> Cow<'a, str> {
    let mut text = Cow::from(text);
    while ["\"#", "'#", "]#", "}#", "[#", "{#", ",#"].iter().any(|pair| text.contains(pair)) {
        let error =
            parser(&text).find_map(Result::err).filter(|it| matches!(it.kind(), ErrorKind::CommentNotSeparated));
        match error.and_then(|error| text.char_indices().nth(error.marker().index())) {
            Some((at, '#')) if report.spend(text.len()).is_ok() => text.to_mut().insert(at, ' '),
            _ => break,
        }
    }
    text
}

/// The documents of a file that are not empty.
pub(crate) fn parse(text: &str, origin: &Rc<Origin>, report: &Report) -> Result<Vec<Node>, Problem> {
    // The parser stumbles only over a later line.
    documents(text, origin, report).inspect_err(|_| {
        if let Some(index) = text.lines().position(has_misplaced_space) {
            report.refuse(Problem::new(Some((&origin.name, index + 1)), NO_BREAK_ADVICE));
        }
    })
}

fn documents(text: &str, origin: &Rc<Origin>, report: &Report) -> Result<Vec<Node>, Problem> {
    let text = with_spaces_before_comments(text, report);
    let mut builder = Builder { parser: parser(&text), origin, report, anchors: BTreeMap::new(), line: 1 };
    let mut documents = Vec::new();
    loop {
        match builder.next()? {
            Event::StreamEnd { .. } => return Ok(documents),
            Event::DocumentStart { .. } => {
                let event = builder.next()?;
                let document = builder.node(event, 0)?;
                match document.value {
                    Value::Null => {}
                    Value::Map(_) => documents.push(document),
                    _ => return Err(document.problem("a Compose file is a mapping, with a key `services`")),
                }
            }
            _ => {}
        }
    }
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    origin: &'a Rc<Origin>,
    report: &'a Report,
    anchors: BTreeMap<usize, Node>,
    /// The line of the last event.
    line: usize,
}

impl<'a> Builder<'a> {
    fn problem(&self, message: impl Display) -> Problem {
        Problem::new(Some((&self.origin.name, self.line)), message)
    }

    fn spend(&self, bytes: usize) -> Result<(), Problem> {
        self.report.spend(bytes).map_err(|message| self.problem(message))
    }

    fn next(&mut self) -> Result<Event<'a>, Problem> {
        match self.parser.next() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                self.line = error.marker().line();
                Err(self.problem(format!("invalid YAML: {}", error.info())))
            }
            None => Err(self.problem("invalid YAML: the file ends too early")),
        }
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, Problem> {
        self.check_depth(depth)?;
        let line = self.line;
        let (tag, is_string) = self.tag(&event)?;
        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => {
                let node = self.anchors.get(&anchor_id).ok_or_else(|| self.problem("an alias is inside its anchor"))?;
                self.spend(node.bytes())?;
                self.check_depth(depth + node.depth())?;
                return Ok(node.clone());
            }
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, anchor_id, .. } if !is_string => {
                (plain(&value), anchor_id)
            }
            Event::Scalar { value, anchor_id, .. } => (Value::Text(value.into_owned()), anchor_id),
            Event::SequenceStart { anchor_id, .. } => (self.list(depth)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.map(depth)?, anchor_id),
            _ => return Err(self.problem("invalid YAML: a value is missing")),
        };
        self.spend(if matches!(value, Value::Map(_)) { 1024 } else { size_of::<Node>() })?;
        let node = Node { value, tag, origin: self.origin.clone(), line };
        if anchor != 0 {
            self.spend(node.bytes())?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn check_depth(&self, depth: usize) -> Result<(), Problem> {
        if depth > MAX_DEPTH {
            return Err(self.problem(format!("values are nested more than {MAX_DEPTH} deep")));
        }
        Ok(())
    }

    /// How the value is merged, and whether it is a string whatever it looks like.
    fn tag(&self, event: &Event<'_>) -> Result<(Tag, bool), Problem> {
        let Some(tag) = event.tag() else { return Ok((Tag::Merge, false)) };
        match (tag.core_suffix(), tag.original().as_str()) {
            (Some(suffix), _) => Ok((Tag::Merge, suffix == "str")),
            (None, "!!merge") => Ok((Tag::Merge, false)),
            (None, "!reset") => Ok((Tag::Reset, false)),
            (None, "!override") => Ok((Tag::Override, false)),
            (None, name) => Err(self.problem(format!(
                "unknown tag `{name}`; write `!reset` or `!override`, or quote a value that starts with `!`"
            ))),
        }
    }

    fn list(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd { .. } => return Ok(Value::List(items)),
                event => items.push(self.node(event, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut map = BTreeMap::<String, Node>::new();
        let mut merged = Vec::new();
        loop {
            let event = self.next()?;
            if matches!(event, Event::MappingEnd { .. }) {
                break;
            }
            let is_merge = matches!(event.scalar(), Some(("<<", ScalarStyle::Plain { .. })));
            let key = self.node(event, depth + 1)?;
            let name = key.text().ok_or_else(|| key.problem("a key must be a string"))?;
            let event = self.next()?;
            let node = Node { line: key.line, ..self.node(event, depth + 1)? };
            if is_merge {
                match node.value {
                    Value::List(items) => merged.extend(items),
                    _ => merged.push(node),
                }
            } else if let Some(first) = map.insert(name.to_owned(), node) {
                return Err(key.problem(format!("the key `{name}` is already on line {}", first.line)));
            }
        }
        for node in merged {
            let Value::Map(entries) = node.value else {
                return Err(node.problem("`<<` takes a mapping, or a list of mappings"));
            };
            for (key, node) in entries {
                map.entry(key).or_insert(node);
            }
        }
        Ok(Value::Map(map))
    }
}

/// An unquoted scalar, with the type that Docker Compose gives it: `0440` is octal; `22:22` and `yes` are strings.
fn plain(text: &str) -> Value {
    let meaning = match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => Some(text.to_lowercase()),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) => {
            let digits = text.replace('_', "");
            integer(&digits).or_else(|| float(&digits))
        }
        _ => None,
    };
    match meaning {
        Some(meaning) => Value::Typed { written: text.to_owned(), meaning },
        None => Value::Text(text.to_owned()),
    }
}

fn integer(text: &str) -> Option<String> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes.iter().find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, *radix)))?;
    let number = i128::from(u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?);
    Some(if text.starts_with('-') { -number } else { number }.to_string())
}

/// In Go's notation, which has an exponent of at least two digits for large and small numbers.
fn float(text: &str) -> Option<String> {
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(if (-4..6).contains(&exponent) { number.to_string() } else { format!("{mantissa}e{exponent:+03}") })
}
