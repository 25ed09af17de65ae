//! Runs programs against a scripted host.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use super::*;

/// The recorded host calls of a program.
#[derive(Clone, Debug, Default)]
struct Calls(Arc<Mutex<Vec<String>>>);

/// A host that delivers the given inputs, and then asks the program to exit.
struct ScriptedHost {
    inputs: VecDeque<Input>,
    state: Vec<u8>,
    calls: Calls,
}

impl ScriptedHost {
    fn record(&self, what: String) {
        self.calls.0.lock().unwrap().push(what);
    }
}

impl World for ScriptedHost {
    fn receive(&mut self, wait: Option<Duration>) -> Input {
        self.record(format!("hear {wait:?}"));
        self.inputs.pop_front().unwrap_or(Input::End)
    }

    fn send(&mut self, frame: Bytes) -> bool {
        self.record(format!("say {frame:?}"));
        true
    }

    fn answer(&mut self, client: i64, answer: Bytes) -> bool {
        self.record(format!("answer {client} {answer:?}"));
        false
    }

    fn load(&mut self) -> Vec<u8> {
        self.state.clone()
    }

    fn store(&mut self, state: &[u8]) -> bool {
        self.state = state.to_vec();
        self.record(format!("store {state:?}"));
        true
    }

    fn log(&mut self, line: &str) {
        self.record(format!("log {line}"));
    }

    fn memory(&self) -> usize {
        1 << 20
    }
}

const IMPORTS: &str = r#"
    (import "opus" "hear" (func $hear (param i32 i32 i32) (result i32)))
    (import "opus" "from" (func $from (result i64)))
    (import "opus" "say" (func $say (param i64 i32 i32) (result i32)))
    (import "opus" "load" (func $load (param i32 i32) (result i32)))
    (import "opus" "store" (func $store (param i32 i32) (result i32)))
    (import "opus" "log" (func $log (param i32 i32)))
    (memory (export "memory") 1)
"#;

/// Runs a program with this body. Returns its result and its host calls.
fn run(body: &str, inputs: Vec<Input>) -> (Result<(), String>, Vec<String>) {
    let text = format!("(module {IMPORTS} (func (export \"run\") {body}))");
    let calls = Calls::default();
    let world = ScriptedHost {
        inputs: inputs.into(),
        state: b"old".to_vec(),
        calls: calls.clone(),
    };
    let program = Program::compile(&wat::parse_str(text).unwrap()).unwrap();
    let ended = program.run(world).map_err(|error| format!("{error:#}"));
    (ended, calls.0.lock().unwrap().clone())
}

#[test]
fn echoes_messages_to_their_senders() {
    let inputs = vec![
        Input::Frame("abc".into()),
        Input::Timeout,
        Input::Request(7, "who?".into()),
    ];
    let (ended, calls) = run(
        "(local $n i32)
         (loop $next
           (local.set $n (call $hear (i32.const 8) (i32.const 64) (i32.const 250)))
           (if (i32.eq (local.get $n) (i32.const -2)) (then (return)))
           (if (i32.ge_s (local.get $n) (i32.const 0))
             (then (drop (call $say (call $from) (i32.const 8) (local.get $n)))))
           (br $next))",
        inputs,
    );
    assert_eq!(ended, Ok(()));
    let sent: Vec<_> = calls.iter().filter(|it| !it.starts_with("hear")).collect();
    assert_eq!(sent, ["say b\"abc\"", "answer 7 b\"who?\""]);
    assert_eq!(calls[0], "hear Some(250ms)");
}

#[test]
fn loads_and_stores_state_and_writes_the_log() {
    let (ended, calls) = run(
        "(local $n i32)
         (local.set $n (call $load (i32.const 0) (i32.const 2)))
         (call $log (i32.const 0) (local.get $n))
         (drop (call $store (i32.const 0) (i32.const 2)))",
        Vec::new(),
    );
    assert_eq!(ended, Ok(()));
    // Only two bytes fit, but the call returns the full length.
    assert_eq!(calls, ["log ol\0", "store [111, 108]"]);
}

#[test]
fn enforces_cpu_and_memory_limits() {
    let (ended, _) = run("(loop $on (br $on))", Vec::new());
    assert!(ended.unwrap_err().contains("without a host call"));
    let (ended, calls) = run(
        "(loop $on
           (br_if $on (i32.ge_s (memory.grow (i32.const 4)) (i32.const 0))))
         (loop $on
           (br_if $on (i32.ge_s (memory.grow (i32.const 1)) (i32.const 0))))
         (call $log (i32.const 0) (i32.const 1))",
        Vec::new(),
    );
    assert_eq!(ended, Ok(()));
    assert!(calls[0].contains("1048576 bytes of memory"), "{calls:?}");
    assert_eq!(calls.len(), 2);
}

#[test]
fn reports_traps_and_invalid_imports() {
    for (body, why) in [
        (
            "(call $log (i32.const 65535) (i32.const 2))",
            "out of bounds",
        ),
        ("(call $log (i32.const -1) (i32.const -1))", "out of bounds"),
        ("unreachable", "unreachable"),
    ] {
        let (ended, _) = run(body, Vec::new());
        assert!(ended.clone().unwrap_err().contains(why), "{ended:?}");
    }
    let refused = |text: &str| {
        let program = Program::compile(&wat::parse_str(text).unwrap());
        let world = ScriptedHost {
            inputs: VecDeque::new(),
            state: Vec::new(),
            calls: Calls::default(),
        };
        let ended = program.and_then(|program| program.run(world));
        format!("{:#}", ended.unwrap_err())
    };
    let file = "(module (import \"wasi_snapshot_preview1\" \"fd_write\" (func)))";
    assert!(refused(file).contains("only the module \"opus\""));
    assert!(refused("(module)").contains("no function `run`"));
    assert!(refused("(module (import \"opus\" \"fork\" (func)))").contains("fork"));
    assert!(Program::compile(b"\x7fELF").is_err());
}
