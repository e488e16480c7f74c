//! Declares settings, and reads, sets and clears them by the names of their options.

use std::any::Any;
use std::fmt::Display;
use std::str::FromStr;

use anyhow::{Context, anyhow};

/// Declares a struct of settings and its [`Table`].
///
/// A row is `field: Type => kind "option" "VALUE"`, where `kind` is a constructor of [`Setting`], and a flag has no
/// `"VALUE"`. Its comment is the option's help.
#[macro_export]
macro_rules! settings {
    ($(#[$attribute:meta])* pub struct $table:ident {$(
        $(#[doc = $help:literal])+
        $field:ident: $type:ty => $kind:ident $name:literal $($value:literal)?,
    )*}) => {
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        $(#[$attribute])*
        pub struct $table {$(
            $(#[doc = $help])+
            pub $field: $type,
        )*}

        impl $crate::settings::Table for $table {
            fn settings(&mut self) -> Vec<$crate::settings::Setting<'_>> {
                vec![$($crate::settings::Setting {
                    help: &[$($help),+],
                    $(value_name: Some($value),)?
                    ..$crate::settings::Setting::$kind($name, &mut self.$field)
                }),*]
            }
        }
    };
}

/// A struct whose fields are settings.
pub trait Table {
    /// Each field with its option, in the order in which records have them.
    fn settings(&mut self) -> Vec<Setting<'_>>;

    /// The field whose option has this name.
    fn field(&mut self, name: &str) -> Option<&mut dyn Field> {
        self.settings().into_iter().find(|setting| setting.name == name).map(|setting| setting.field)
    }

    /// Takes over what `given` sets, and keeps the rest. Lists grow.
    fn merge(&mut self, mut given: Self)
    where
        Self: Sized,
    {
        for (own, given) in self.settings().into_iter().zip(given.settings()) {
            own.field.take_from(given.field);
        }
    }
}

/// A field, and its option.
pub struct Setting<'a> {
    /// The option, without `--`.
    pub name: &'static str,
    /// Its value.
    pub field: &'a mut dyn Field,
    /// Whether its value is no secret: `update` prints it, and listings and the web API give it to anybody.
    pub is_shown: bool,
    /// Whether it makes sense only with other settings, so that `--unset` does not take it alone.
    pub is_dependent: bool,
    /// The lines of the help, if the option is generated.
    pub help: &'static [&'static str],
    /// What that help calls the value. `None`: it is a flag.
    pub value_name: Option<&'static str>,
}

impl<'a> Setting<'a> {
    /// One whose value anybody may see.
    pub fn shown(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { name, field, is_shown: true, is_dependent: false, help: &[], value_name: None }
    }

    /// One whose value may be a secret.
    pub fn hidden(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { is_shown: false, ..Setting::shown(name, field) }
    }

    /// A hidden one that depends on others.
    pub fn dependent(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { is_dependent: true, ..Setting::hidden(name, field) }
    }

    /// A shown one that depends on others.
    pub fn shown_dependent(name: &'static str, field: &'a mut dyn Field) -> Self {
        Setting { is_dependent: true, ..Setting::shown(name, field) }
    }
}

/// A flag, an optional value, or a list of values.
pub trait Field: Any {
    /// The value of each time that its option is given. That of a flag is `None`.
    fn values(&self) -> Vec<Option<String>>;

    /// Takes one of those.
    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()>;

    /// Takes what the same field of another table has. A list grows by it.
    fn take_from(&mut self, given: &mut dyn Field);

    /// Unsets it.
    fn clear(&mut self);

    /// Whether its option may be given several times.
    fn is_list(&self) -> bool {
        false
    }
}

/// An element of a list, which may take several options.
pub trait Element: Sized + 'static {
    /// The values of those options.
    fn values(&self) -> Vec<String>;

    /// Takes one of them.
    fn add_to(list: &mut Vec<Self>, value: Option<&str>) -> anyhow::Result<()>;
}

impl<T: FromStr<Err: Display> + Display + 'static> Element for T {
    fn values(&self) -> Vec<String> {
        vec![self.to_string()]
    }

    fn add_to(list: &mut Vec<Self>, value: Option<&str>) -> anyhow::Result<()> {
        parse(value).map(|value| list.push(value))
    }
}

fn taken<T: Any + Default>(field: &mut dyn Any) -> T {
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

impl<T: Element> Field for Vec<T> {
    fn values(&self) -> Vec<Option<String>> {
        self.iter().flat_map(T::values).map(Some).collect()
    }

    fn add(&mut self, value: Option<&str>) -> anyhow::Result<()> {
        T::add_to(self, value)
    }

    fn take_from(&mut self, given: &mut dyn Field) {
        self.extend(taken::<Self>(given));
    }

    fn clear(&mut self) {
        Vec::clear(self);
    }

    fn is_list(&self) -> bool {
        true
    }
}
