//! Removes what guests have printed from lockstep's records, for readers who may see only the status.

use serde_json::Value;

/// In a text that says how a guest has ended, its last lines follow this.
const LAST_OUTPUT: &str = " (last output: ";

/// Removes the last lines of guests: the `output` of events, and the rest of each text that quotes them.
pub fn guests_output(record: &mut Value) {
    match record {
        Value::Object(fields) => {
            fields.retain(|name, value| !(name == "output" && value.is_array()));
            fields.values_mut().for_each(guests_output);
        }
        Value::Array(values) => values.iter_mut().for_each(guests_output),
        Value::String(text) => text.truncate(text.find(LAST_OUTPUT).unwrap_or(text.len())),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
