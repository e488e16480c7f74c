//! Reads, sets and clears the fields of a program by the names of their options.

use std::any::Any;
use std::fmt::Display;
use std::str::FromStr;

use anyhow::{Context, anyhow};

/// A field of a program, and its option.
pub(crate) struct Setting<'a> {
    pub name: &'static str,
    pub field: &'a mut dyn Field,
    /// Whether `update` may print its value.
    pub is_shown: bool,
    /// Whether it makes sense only with other settings, so that `--unset` does not take it alone.
    pub is_dependent: bool,
}

impl<'a> Setting<'a> {
    pub fn shown(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { name, field, is_shown: true, is_dependent: false }
    }

    pub fn hidden(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { is_shown: false, ..Setting::shown(name, field) }
    }

    pub fn dependent(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { is_dependent: true, ..Setting::hidden(name, field) }
    }
}

/// A flag, an optional value, or a list of values.
pub(crate) trait Field: Any {
    /// The value of each time that its option is given. That of a flag is `None`.
    fn values(&self) -> Vec<Option<String>>;

    /// Takes one of those.
    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()>;

    /// Takes what the same field of another program has. A list grows by it.
    fn take_from(&mut self, given: &mut dyn Field);

    fn clear(&mut self);
}

pub(super) fn taken<T: Any + Default>(field: &mut dyn Any) -> T {
    std::mem::take(field.downcast_mut().expect("it is the same field"))
}

fn parse<T: FromStr<Err: Display>>(value: Option<&str>) -> anyhow::Result<T> {
    value.context("it has no value")?.parse().map_err(|error| anyhow!("{error}"))
}

impl Field for bool {
    fn values(&self) -> Vec<Option<String>> {
        self.then_some(None).into_iter().collect()
    }

    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()> {
        anyhow::ensure!(value.is_none(), "it takes no value");
        *self = true;
        Ok(())
    }

    fn take_from(&mut self, given: &mut dyn Field) {
        *self |= taken::<Self>(given);
    }

    fn clear(&mut self) {
        *self = false;
    }
}

impl<T: FromStr<Err: Display> + Display + 'static> Field for Option<T> {
    fn values(&self) -> Vec<Option<String>> {
        self.iter().map(|value| Some(value.to_string())).collect()
    }

    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()> {
        parse(value).map(|value| *self = Some(value))
    }

    fn take_from(&mut self, given: &mut dyn Field) {
        *self = taken::<Self>(given).or(self.take());
    }

    fn clear(&mut self) {
        *self = None;
    }
}

impl<T: FromStr<Err: Display> + Display + 'static> Field for Vec<T> {
    fn values(&self) -> Vec<Option<String>> {
        self.iter().map(|value| Some(value.to_string())).collect()
    }

    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()> {
        parse(value).map(|value| self.push(value))
    }

    fn take_from(&mut self, given: &mut dyn Field) {
        self.extend(taken::<Self>(given));
    }

    fn clear(&mut self) {
        Vec::clear(self);
    }
}
