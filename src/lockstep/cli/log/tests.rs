use clap::Parser;
use lockstep_machine::log::entry::{Answer, Body, Entry};
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::blocks::{Completion, Outcome};
use lockstep_machine::machine::digest::{Digest, REGISTER_NAMES};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{ConsoleInput, Control, EndReason};
use lockstep_machine::machine::packets::{HEADER, Packets};
use serde_json::{Map, Value, json};

use super::*;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    log: LogArgs,
}

fn args(line: &str) -> Result<LogArgs, clap::Error> {
    let words = ["log", "FILE"].into_iter().chain(line.split_whitespace());
    Cli::try_parse_from(words).map(|cli| cli.log)
}

fn log(close: bool) -> Vec<u8> {
    let (name, command_line) = ("vm".to_string(), "mix \x1b[2J".to_string());
    let image = vec![0; 3000];
    let net = Some(NicConfig { mac: [0x52, 0x54, 0, 1, 2, 0xff], mtu: 1500, offloads: false });
    let mut packets = Packets::new();
    assert!(packets.push_frame(&[0; HEADER], b"ABCDEFGHIJKLMN"));
    let boot = Boot {
        name,
        memory_bytes: 64 << 20,
        command_line,
        boot_time_ns: 0,
        net,
        disk: None,
        root: None,
        cpuid: Vec::new(),
        image,
    };
    let input = ConsoleInput { session: 0xbeef, offset: 0, bytes: b"q\x1b\n".to_vec() };
    let digest = Digest {
        memory: 1,
        registers: [u64::MAX; 18],
        system: 2,
        fpu: 3,
        devices: 4,
        pages: vec![lockstep_machine::machine::digest::PageCheck { page: 5, check: 6 }],
    };
    let completions = [(2, Outcome::Read(vec![9; 512])), (0, Outcome::Failed)];
    let completions = completions.map(|(id, outcome)| Completion { id, outcome }).to_vec();
    let entries = [
        (0, 1000, Body::Tick),
        (1, 1000, Body::Clock(500_000_000)),
        (1, 1100, Body::Console(input)),
        (2, 1100, Body::Output { length: 2, check: 0xab }),
        (3, 1103, Body::Answer(Answer::Entropy(u64::MAX))),
        (3, 1103, Body::Digest(Box::new(digest))),
        (3, 1103, Body::Packets(packets)),
        (4, 1103, Body::Sent { packets: 2, bytes: 100, check: 0xcd }),
        (5, 1103, Body::Answer(Answer::HostName(u64::from_le_bytes(*b"alpha\0\0\0")))),
        (5, 1103, Body::DiskRequests { requests: 2, bytes: 512, check: 0xef }),
        (5, 1103, Body::Disk(completions)),
        (5, 1103, Body::Control(Control::Pause)),
        (5, 1103, Body::WallClock(1_700_000_000_000_000_000)),
        (6, 1103, Body::End(EndReason::Exit(7))),
    ];
    let mut bytes = Vec::new();
    let mut writer = LogWriter::new(&mut bytes, &boot).unwrap();
    for (exits, polls, body) in entries {
        writer.append(&Entry { at: ExecutionPoint::new(exits, polls), body }).unwrap();
    }
    if close {
        writer.close().unwrap()
    } else {
        drop(writer)
    }
    bytes
}

/// The output and the notes.
fn shown(line: &str, bytes: &[u8]) -> (String, String) {
    let (mut out, mut notes) = (Vec::new(), Vec::new());
    show(&args(line).unwrap(), LogReader::new(bytes).unwrap(), &mut out, &mut notes).unwrap();
    (String::from_utf8(out).unwrap(), String::from_utf8(notes).unwrap())
}

#[test]
fn entries_are_a_line_each_with_control_characters_escaped() {
    let (out, notes) = shown("", &log(true));
    assert_eq!(
        out.lines().collect::<Vec<_>>(),
        [
            "# guest \"vm\", 64 MiB of memory, image of 3 KiB, command line \"mix \\u{1b}[2J\", \
             network card 52:54:00:01:02:ff (MTU 1500)",
            "#  entry  time (s)          exits:polls  what happened",
            "       0     0.010               0:1000  tick",
            "       1     0.500               1:1000  clock 0.500000000 s",
            r#"       2     0.500               1:1100  console session 000000000000beef offset 0 "q\x1b\n""#,
            "       3     0.500               2:1100  output 2 bytes check 000000ab",
            "       4     0.500               3:1103  entropy 0xffffffffffffffff",
            "       5     0.500               3:1103  digest memory 00000000000000000000000000000001 rip \
             0xffffffffffffffff 1 changed page",
            "       6     0.500               3:1103  packets 1 packet 26 bytes",
            "       7     0.500               4:1103  sent 2 packets 100 bytes check 000000cd",
            r#"       8     0.500               5:1103  host "alpha""#,
            "       9     0.500               5:1103  asked 2 requests 512 bytes to write check 000000ef",
            "      10     0.500               5:1103  disk 2 requests done 1 failed 512 bytes read",
            "      11     0.500               5:1103  control pause",
            "      12     0.500               5:1103  wall 1700000000.000000000 s since 1970 when the clock was 0",
            "      13     0.500               6:1103  end the guest ended with code 7",
        ]
    );
    assert_eq!(notes, "");
}

#[test]
fn from_and_count_choose_entries() {
    let numbers = |line| -> Vec<u64> {
        let (out, _) = shown(line, &log(true));
        let lines = out.lines().filter(|line| !line.starts_with('#'));
        lines.map(|line| line.split_whitespace().next().unwrap().parse().unwrap()).collect()
    };
    assert_eq!(numbers("--from 2 --count 3"), [2, 3, 4]);
    assert_eq!(numbers("--from 11"), [11, 12, 13]);
    assert_eq!(numbers("--count 1"), [0]);
    assert!(numbers("--from 18446744073709551615 --count 9").is_empty());
    assert_eq!(numbers("--only clock,output,end --count 2"), [1, 3]);
    assert!(args("--summary --from 1").is_err());
    assert!(args("--only clocks").is_err());
}

#[test]
fn ticks_in_a_row_are_one_line_unless_they_are_asked_for() {
    let mut bytes = Vec::new();
    let boot = Boot { command_line: "idle hz=1000".into(), ..LogReader::new(&log(true)[..]).unwrap().boot().clone() };
    let mut writer = LogWriter::new(&mut bytes, &boot).unwrap();
    let entropy = Body::Answer(Answer::Entropy(1));
    for (exits, body) in [Body::Tick, entropy, Body::Tick, Body::Tick, Body::Tick].into_iter().enumerate() {
        writer.append(&Entry { at: ExecutionPoint::new(exits as u64, 7), body }).unwrap();
    }
    writer.close().unwrap();
    let (out, _) = shown("", &bytes);
    assert_eq!(
        out.lines().skip(2).collect::<Vec<_>>(),
        [
            "       0     0.001                  0:7  tick",
            "       1     0.001                  1:7  entropy 0x0000000000000001",
            "       2     0.002                  2:7  tick, the first of 3 up to entry 4 at 4:7",
        ]
    );
    let (out, _) = shown("--only tick", &bytes);
    assert_eq!(out.lines().count(), 2 + 4);
}

#[test]
fn json_is_one_object_a_line_with_every_detail() {
    let (out, _) = shown("--json", &log(true));
    let lines: Vec<Value> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let registers: Map<_, _> =
        REGISTER_NAMES.map(|name| (name.to_string(), json!("ffffffffffffffff"))).into_iter().collect();
    assert_eq!(
        lines,
        [
            json!({"entry": 0, "exits": 0, "polls": 1000, "kind": "tick"}),
            json!({"entry": 1, "exits": 1, "polls": 1000, "kind": "clock", "ns": 500_000_000}),
            json!({"entry": 2, "exits": 1, "polls": 1100, "kind": "console", "session": "000000000000beef",
                "offset": 0, "bytes": "711b0a", "text": "q\\x1b\\n"}),
            json!({"entry": 3, "exits": 2, "polls": 1100, "kind": "output", "length": 2, "check": "000000ab"}),
            json!({"entry": 4, "exits": 3, "polls": 1103, "kind": "entropy", "value": "ffffffffffffffff"}),
            json!({"entry": 5, "exits": 3, "polls": 1103, "kind": "digest",
                "memory": "00000000000000000000000000000001", "registers": registers,
                "system": "0000000000000002", "fpu": "0000000000000003", "devices": "0000000000000004",
                "pages": [[5, "0006"]]}),
            json!({"entry": 6, "exits": 3, "polls": 1103, "kind": "packets",
                "packets": ["0000000000000000000000004142434445464748494a4b4c4d4e"]}),
            json!({"entry": 7, "exits": 4, "polls": 1103, "kind": "sent", "packets": 2, "bytes": 100,
                "check": "000000cd"}),
            json!({"entry": 8, "exits": 5, "polls": 1103, "kind": "host", "part": "alpha"}),
            json!({"entry": 9, "exits": 5, "polls": 1103, "kind": "asked", "requests": 2, "bytes": 512,
                "check": "000000ef"}),
            json!({"entry": 10, "exits": 5, "polls": 1103, "kind": "disk", "completions":
                [{"id": 2, "outcome": "read", "bytes": "09".repeat(512)}, {"id": 0, "outcome": "failed"}]}),
            json!({"entry": 11, "exits": 5, "polls": 1103, "kind": "control", "operation": "pause"}),
            json!({"entry": 12, "exits": 5, "polls": 1103, "kind": "wall", "offset_ns": 1_700_000_000_000_000_000_u64}),
            json!({"entry": 13, "exits": 6, "polls": 1103, "kind": "end", "reason": "exit", "code": 7}),
        ]
    );
}

#[test]
fn the_summary_accounts_for_every_entry_and_byte() {
    let bytes = log(true);
    let (out, _) = shown("--summary --json", &bytes);
    let summary: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(summary["complete"], true);
    assert_eq!(summary["file_bytes"], bytes.len());
    assert_eq!(summary["entries"], 14);
    assert_eq!(summary["guest"]["net"], json!({"mac": "52:54:00:01:02:ff", "mtu": 1500, "offloads": false}));
    let network = &summary["network"];
    assert_eq!(
        (&network["received"], &network["sent"]),
        (&json!({"packets": 1, "bytes": 14}), &json!({"packets": 2, "bytes": 76}))
    );
    let kinds = summary["kinds"].as_object().unwrap();
    assert!(kinds.iter().all(|(name, kind)| kind["entries"] == u64::from(name != "preempt" && name != "depends")));
    let sum: u64 = kinds.values().map(|kind| kind["bytes"].as_u64().unwrap()).sum();
    assert_eq!(summary["entry_bytes"], sum);
    // A tick of three bytes and a clock read of six in half a second.
    assert_eq!(summary["rate"], json!({"bytes_per_s": 18.0, "span_ns": 500_000_000, "bytes": 9, "basis": "clock"}));
    let gaps = json!([{"from_polls": 0, "entries": 11}, {"from_polls": 2, "entries": 1},
        {"from_polls": 64, "entries": 1}, {"from_polls": 512, "entries": 1}]);
    assert_eq!(summary["gaps"], gaps);
}

#[test]
fn the_summary_is_drawn_for_people() {
    let (out, _) = shown("--summary", &log(true));
    let has = |line: &str| assert!(out.lines().any(|l| l == line), "no line {line:?} in\n{out}");
    has("complete");
    has("tick              1             3          3.0");
    has("18 bytes/s over 0.500 s of guest time, from boot to the last clock read");
    has(&format!("{:>22} {:>10} {}", 0, 11, "█".repeat(50)));
    has(&format!("{:>22} {:>10} {}", "≥ 2", 1, "████▋"));
    has(&format!("{:>22} {:>10} ", "≥ 4", 0));
    assert!(!out.contains("≥ 1024"), "empty buckets at the end are left out");
}

#[test]
fn an_incomplete_log_is_shown_and_called_so() {
    let mut bytes = log(false);
    let (out, notes) = shown("", &bytes);
    assert_eq!(out.lines().count(), 16);
    assert_eq!(notes, "the recording is incomplete: it was not closed, and ends after 14 entries\n");
    bytes.pop();
    let (out, notes) = shown("", &bytes);
    assert_eq!(out.lines().count(), 2);
    assert!(notes.contains("after 0 entries and ") && notes.contains(" bytes of a cut frame"), "{notes}");
    let (out, _) = shown("--summary --json", &bytes);
    let summary: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&summary["complete"], &summary["file_bytes"]), (&json!(false), &json!(bytes.len())));
}

#[test]
fn what_is_good_before_the_damage_is_shown() {
    let mut bytes = log(true);
    let close_frame = bytes.len() - 32;
    bytes[close_frame + 6] ^= 1;
    let mut out = Vec::new();
    let reader = LogReader::new(&bytes[..]).unwrap();
    let error = show(&args("").unwrap(), reader, &mut out, io::sink()).unwrap_err();
    assert!(error.is::<LogError>());
    assert_eq!(String::from_utf8(out).unwrap().lines().count(), 16);
}

#[test]
fn trouble_names_the_file_once() {
    let dir = tempfile::tempdir().unwrap();
    let (missing, damaged) = (dir.path().join("missing"), dir.path().join("damaged"));
    std::fs::write(&damaged, &log(true)[1..]).unwrap();
    for file in [missing, damaged, dir.path().to_owned()] {
        let name = file.display().to_string();
        let error = run(LogArgs { file, ..args("").unwrap() }).unwrap_err();
        assert_eq!(format!("{error:#}").matches(&name).count(), 1, "{error:#}");
    }
}

#[test]
fn the_picture_has_every_entry_and_the_first_difference() {
    let dir = tempfile::tempdir().unwrap();
    let [here, there, page] = ["here", "there", "page.html"].map(|name| dir.path().join(name));
    let bytes = log(true);
    std::fs::write(&here, &bytes).unwrap();
    let mut reader = LogReader::new(&bytes[..]).unwrap();
    let mut writer = LogWriter::create(&there, reader.boot()).unwrap();
    while let Some(mut entry) = reader.next_entry().unwrap() {
        if reader.entries() > 4 && !matches!(entry.body, Body::End(_)) {
            entry.body = Body::Tick;
        }
        writer.append(&entry).unwrap();
    }
    writer.close().unwrap();
    run(LogArgs { file: here, html: Some(page.clone()), compare: Some(there), ..args("").unwrap() }).unwrap();

    let page = std::fs::read_to_string(page).unwrap();
    let (_, data) = page.split_once(r#"id="log">"#).unwrap();
    let data: Value = serde_json::from_str(data.split_once("</script>").unwrap().0).unwrap();
    assert_eq!((&data["entries"], data["marks"].as_array().unwrap().len()), (&json!(14), 14));
    assert_eq!((&data["ending"], &data["kinds"]["tick"]["entries"]), (&json!("complete"), &json!(1)));
    assert_eq!(data["difference"]["entry"], 4);
    assert!(!page.contains("src=") && !page.contains("url("), "the page loads nothing");
}
