//! The tree of a YAML document, in which every value remembers where it was written.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::rc::Rc;

use crate::error::Problem;
use crate::interpolate::Variables;

/// A Compose file. With `extends` and `include`, the files of a project differ in their directories and variables.
pub(crate) struct Origin {
    /// Its name in messages.
    pub name: String,
    /// Where its relative paths start.
    pub directory: PathBuf,
    pub variables: Rc<Variables>,
}

#[derive(Clone)]
pub(crate) struct Node {
    pub value: Value,
    pub tag: Tag,
    pub origin: Rc<Origin>,
    /// In a mapping, the line of the key.
    pub line: usize,
}

#[derive(Clone)]
pub(crate) enum Value {
    Null,
    Text(String),
    /// A number or boolean, as written and as Docker Compose turns it into a string: `0x10` and `16`.
    Typed {
        written: String,
        meaning: String,
    },
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

/// How a value is merged with that of an earlier file.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tag {
    Merge,
    Override,
    Reset,
}

impl Node {
    /// Another value, at the same place.
    pub fn with(&self, value: Value) -> Node {
        Node { value, tag: Tag::Merge, origin: self.origin.clone(), line: self.line }
    }

    pub fn problem(&self, message: impl Display) -> Problem {
        Problem::new(Some((&self.origin.name, self.line)), message)
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) | Value::Typed { written: text, .. } => Some(text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        if let Value::Map(map) = &self.value { map.get(key) } else { None }
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        self.map_mut()?.get_mut(key)
    }

    pub fn map_mut(&mut self) -> Option<&mut BTreeMap<String, Node>> {
        if let Value::Map(map) = &mut self.value { Some(map) } else { None }
    }

    /// The items of a list, or the values of a mapping.
    pub fn children_mut(&mut self) -> Vec<&mut Node> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(map) => map.values_mut().collect(),
            Value::Null | Value::Text(_) | Value::Typed { .. } => Vec::new(),
        }
    }

    /// About how much memory a copy takes.
    pub fn bytes(&self) -> usize {
        size_of::<Node>()
            + match &self.value {
                Value::Null => 0,
                Value::Text(text) | Value::Typed { written: text, .. } => text.len(),
                Value::List(items) => items.iter().map(Node::bytes).sum(),
                // A B-tree allocates room for eleven entries at once.
                Value::Map(map) => map.iter().fold(1024, |sum, (key, node)| sum + key.len() + node.bytes()),
            }
    }

    /// How many levels it has.
    pub fn depth(&self) -> usize {
        match &self.value {
            Value::Null | Value::Text(_) | Value::Typed { .. } => 0,
            Value::List(items) => 1 + items.iter().map(Node::depth).max().unwrap_or(0),
            Value::Map(map) => 1 + map.values().map(Node::depth).max().unwrap_or(0),
        }
    }
}
