//! Checks the keys of a tree against the table.

use crate::field::Field;
use crate::node::Value;
use crate::shares;
use crate::table::{Row, Support, TABLE};
use crate::yaml::{NO_BREAK_ADVICE, NO_BREAK_SPACE};

pub(crate) const SERIAL_ADVICE: &str = "For Zigbee or Z-Wave, use a coordinator on the network, or share the serial \
                                        device with ser2net, and give the program its address (`tcp://HOST:PORT`)";

/// Whether an enabled service needs the part that is checked. If not, only unknown keys are refused.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Use {
    Used,
    Unused,
}

/// Checks a value whose keys are in the rows of `place`. The entries of top-level sections are left to their readers.
pub(crate) fn check(field: &Field<'_>, place: &str, usage: Use) {
    let each = format!("{place}.*");
    match &field.node.value {
        Value::List(_) if rows(place).next().is_some() => field.items().for_each(|item| check(&item, place, usage)),
        Value::Map(_) if rows(place).next().is_some() => {
            field.entries().for_each(|(key, value)| check_key(key, &value, place, usage));
        }
        Value::Map(_) if place.contains('.') && rows(&each).next().is_some() => {
            field.entries().for_each(|(_, value)| check(&value, &each, usage));
        }
        // The value has no keys, or its reader refuses its type.
        _ => {}
    }
}

fn rows(place: &str) -> impl Iterator<Item = &'static Row> {
    TABLE.iter().filter(move |(places, _)| places.contains(&place)).flat_map(|(_, rows)| *rows)
}

fn check_key(key: &str, field: &Field<'_>, place: &str, usage: Use) {
    let Some(row) = rows(place).find(|row| row.keys().any(|known| known == key)) else {
        return unknown(key, field, place);
    };
    let text = row.text;
    match row.verdict {
        Support::Supported if place.is_empty() => check(field, key, usage),
        Support::Supported => check(field, &format!("{place}.{key}"), usage),
        _ if usage == Use::Unused || is_empty(field) => {}
        // Templates write these with variables that are not set.
        _ if key == "driver_opts" && field.is_map() && field.entries().all(|(_, option)| is_empty(&option)) => {}
        Support::Warning => field.notice(format!("ignored: {text}")),
        Support::Only(values) if is_one_of(field, values) => field.notice("ignored: this value changes nothing"),
        Support::Only(values) => field.refuse(format!("only `{}` is supported: {text}", values.join("` or `"))),
        Support::Refused if key == "devices" && has_serial_device(field) => {
            field.refuse(format!("not supported: {text}. {SERIAL_ADVICE}"))
        }
        Support::Refused if (place, key) == ("volumes.*", "driver_opts") => {
            let advice = shares::advice(|key| field.node.get(key)?.text().map(str::to_owned));
            field.refuse(format!("not supported: {}", advice.as_deref().unwrap_or(text)))
        }
        Support::Refused => field.refuse(format!("not supported: {text}")),
    }
}

/// Whether a path, or a mapping of two, names a serial device. The last two are the usual names in udev rules.
pub(crate) fn is_serial(text: &str) -> bool {
    let names = ["ttyUSB", "ttyACM", "ttyAMA", "ttyS", "serial", "zigbee", "zwave"];
    text.split(':')
        .filter_map(|path| path.strip_prefix("/dev/"))
        .any(|it| names.iter().any(|name| it.starts_with(name)))
}

fn has_serial_device(devices: &Field<'_>) -> bool {
    let Value::List(items) = &devices.node.value else { return false };
    items.iter().filter_map(|item| item.get("source").unwrap_or(item).text()).any(is_serial)
}

fn unknown(key: &str, field: &Field<'_>, place: &str) {
    let known = || rows(place).flat_map(Row::keys);
    let hint = || field.report.suggestion(key, known());
    if key.contains(NO_BREAK_SPACE) {
        field.refuse(format!("unknown key; {NO_BREAK_ADVICE}"));
    } else if place.contains("x-lockstep") {
        field.refuse(format!("unknown key; there are `{}`{}", Vec::from_iter(known()).join("`, `"), hint()));
    } else if key == "x-lockstep" {
        field.refuse("it belongs at the top level, in a service, or in a top-level volume");
    } else if key.starts_with("x-") {
        // Extensions are free, but a misspelled one of ours would drop settings of the protection.
        if key.len() < 16 && strsim::osa_distance(&key.to_lowercase(), "x-lockstep") <= 2 {
            field.warn("ignored; did you mean `x-lockstep`?");
        }
    } else {
        let hint = Some(hint()).filter(|hint| !hint.is_empty());
        let advice = hint.as_deref().unwrap_or("; check its indentation, remove it, or start its name with `x-`");
        field.refuse(format!("unknown key{advice}"));
    }
}

/// An empty value asks for nothing.
pub(crate) fn is_empty(field: &Field<'_>) -> bool {
    match &field.node.value {
        Value::Null => true,
        Value::Text(text) => text.is_empty(),
        Value::Typed { .. } => false,
        Value::List(items) => items.is_empty(),
        Value::Map(map) => map.is_empty(),
    }
}

pub(crate) fn is_one_of(field: &Field<'_>, values: &[&str]) -> bool {
    field.node.text().is_some_and(|text| values.iter().any(|value| value.eq_ignore_ascii_case(text)))
}
