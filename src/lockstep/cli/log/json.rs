//! Converts entries to JSON, for programs.

use lockstep_machine::log::describe::host_name_part;
use lockstep_machine::log::entry::{Answer, Body, Entry};
use lockstep_machine::machine::blocks::{Completion, Outcome};
use lockstep_machine::machine::digest::{Digest, REGISTER_NAMES};
use lockstep_machine::machine::interface::Control;
use lockstep_machine::machine::interface::EndReason;
use serde_json::{Map, Value, json};

fn completion_json(completion: &Completion) -> Value {
    if let Some(id) = completion.early_id() {
        return json!({ "id": id, "outcome": "early" });
    }
    let id = completion.id;
    match &completion.outcome {
        Outcome::Done => json!({ "id": id, "outcome": "done" }),
        Outcome::Failed => json!({ "id": id, "outcome": "failed" }),
        Outcome::Read(bytes) => json!({ "id": id, "outcome": "read", "bytes": hex_string(bytes) }),
        Outcome::ReadElsewhere { bytes, check } => {
            json!({ "id": id, "outcome": "read_elsewhere", "length": bytes, "check": hex(*check) })
        }
        Outcome::ReadByReference(reference) => json!({
            "id": id, "outcome": "read_by_reference", "length": reference.bytes, "check": hex(reference.check),
            "volume": hex(reference.volume), "snapshot": reference.snapshot, "at": reference.at,
        }),
    }
}

/// An entry as a JSON object with all details.
pub fn entry_json(number: u64, entry: &Entry) -> Value {
    let mut object = Map::new();
    object.insert("entry".into(), number.into());
    object.insert("exits".into(), entry.at.exits.into());
    object.insert("polls".into(), entry.at.polls.into());
    object.insert("kind".into(), entry.body.kind().name().into());
    let details = match &entry.body {
        Body::Clock(ns) => json!({ "ns": ns }),
        Body::WallClock(ns) => json!({ "offset_ns": ns }),
        Body::Answer(Answer::Entropy(value)) => json!({ "value": hex(*value) }),
        Body::Tick => json!({}),
        Body::Preemption(part) => {
            json!({ "part": part.index, "last": part.is_last, "pages": part.pages, "compressed": part.bytes.len() })
        }
        Body::Console(input) => json!({
            "session": hex(input.session),
            "offset": input.offset,
            "bytes": hex_string(&input.bytes),
            "text": input.bytes.escape_ascii().to_string(),
        }),
        Body::Output { length, check } => json!({ "length": length, "check": format!("{check:08x}") }),
        Body::Packets(packets) => json!({
            "packets": packets.iter().map(hex_string).collect::<Vec<_>>(),
        }),
        Body::Dependency(position) => json!({
            "log": hex(position.writer.log),
            "generation": position.writer.generation,
            "on_entry": position.entry,
        }),
        Body::Sent { packets, bytes, check } => {
            json!({ "packets": packets, "bytes": bytes, "check": format!("{check:08x}") })
        }
        Body::DiskRequests { requests, bytes, check } => {
            json!({ "requests": requests, "bytes": bytes, "check": format!("{check:08x}") })
        }
        Body::Disk(completions) => {
            json!({ "completions": completions.iter().map(completion_json).collect::<Vec<_>>() })
        }
        Body::Control(Control::Attach(image)) => {
            json!({ "operation": "attach", "digest": format!("{:032x}", image.digest), "length": image.bytes })
        }
        Body::Control(control) => json!({ "operation": format!("{control:?}").to_lowercase() }),
        Body::Answer(Answer::HostName(word)) => json!({ "part": host_name_part(*word).escape_ascii().to_string() }),
        Body::Digest(digest) => digest_json(digest),
        Body::End(reason) => match reason {
            EndReason::Exit(code) => json!({ "reason": "exit", "code": code }),
            EndReason::Stopped => json!({ "reason": "stopped" }),
            EndReason::HaltedForever => json!({ "reason": "halted_forever" }),
            EndReason::TripleFault => json!({ "reason": "triple_fault" }),
            EndReason::SafepointsWentBack => json!({ "reason": "safepoints_went_back" }),
            EndReason::CannotExecute(rip) => json!({ "reason": "cannot_execute", "rip": hex(*rip) }),
        },
    };
    if let Value::Object(details) = details {
        object.extend(details);
    }
    Value::Object(object)
}

fn hex_string(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn digest_json(digest: &Digest) -> Value {
    let registers =
        REGISTER_NAMES.iter().zip(digest.registers).map(|(name, value)| (name.to_string(), hex(value).into()));
    json!({
        "memory": format!("{:032x}", digest.memory),
        "registers": registers.collect::<Map<String, Value>>(),
        "system": hex(digest.system),
        "fpu": hex(digest.fpu),
        "devices": hex(digest.devices),
        "pages": digest.pages.iter().map(|page| json!([page.page, format!("{:04x}", page.check)])).collect::<Vec<_>>(),
    })
}

fn hex(value: u64) -> String {
    format!("{value:016x}")
}
