//! Headless Chromium with one tab, driven by the `DevTools` protocol over a pipe.

use std::{fs::File, process::Stdio};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use crate::{Bench, ends, until};

/// Chromium reads commands from descriptor 3 and writes to descriptor 4.
const REDIRECT: &str = r#"exec "$@" 3<&0 4>&1 </dev/null >&2"#;

/// As root, which it is in a test's namespaces, Chromium starts only without its sandbox.
const FLAGS: &str = "--headless --no-sandbox --remote-debugging-pipe --disable-gpu --mute-audio \
                     --no-first-run --disable-background-networking --disable-component-update \
                     --disable-quic --disable-sync --disable-dev-shm-usage --user-data-dir=profile";

const LOOPBACK_ONLY: &str =
    "--host-resolver-rules=MAP site.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";

/// Killed when dropped. A failed test shows its last events.
#[derive(Debug)]
pub struct Chromium {
    _process: Child,
    commands: ChildStdin,
    messages: BufReader<ChildStdout>,
    last_id: u64,
    /// The tab's session, once it is attached.
    session: Option<Value>,
    /// All events so far.
    pub events: Vec<Value>,
}

/// A node of the accessibility tree.
#[derive(Debug)]
pub struct Accessible {
    pub role: String,
    pub name: String,
    pub is_focused: bool,
}

impl Chromium {
    /// Starts the browser with an empty tab.
    pub async fn start(bench: &Bench) -> Self {
        Self::start_by(bench, Command::new("sh"), &[LOOPBACK_ONLY]).await
    }

    /// The same with further `flags`. `command` runs `sh`, possibly in another namespace.
    pub async fn start_by(bench: &Bench, mut command: Command, flags: &[&str]) -> Self {
        command
            .args(["-c", REDIRECT, "sh", "chromium"])
            .args(flags)
            .args(FLAGS.split_whitespace())
            .current_dir(bench.path(""))
            .envs([("HOME", bench.path("")), ("TMPDIR", bench.path(""))])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(bench.path("chromium.err")).unwrap())
            .kill_on_drop(true);
        let mut process = command.spawn().unwrap();
        let mut this = Self {
            commands: process.stdin.take().unwrap(),
            messages: BufReader::new(process.stdout.take().unwrap()),
            _process: process,
            last_id: 0,
            session: None,
            events: Vec::new(),
        };
        let blank = json!({"url": "about:blank"});
        let tab = this.call("Target.createTarget", blank).await;
        let attach = json!({"targetId": tab["targetId"], "flatten": true});
        this.session = Some(this.call("Target.attachToTarget", attach).await["sessionId"].take());
        this.call("Log.enable", json!({})).await;
        this.call("Runtime.enable", json!({})).await;
        this
    }

    /// Starts a browser that also records requests, has the focus and serves a screen reader. Waits
    /// until the script of the page at `url` has run.
    pub async fn open(bench: &Bench, url: &str) -> Self {
        let mut this = Self::start(bench).await;
        this.call("Network.enable", json!({})).await;
        this.call("Accessibility.enable", json!({})).await;
        let enabled = json!({"enabled": true});
        this.call("Emulation.setFocusEmulationEnabled", enabled)
            .await;
        this.load(url).await;
        this.until("document.querySelector('html.scripted')").await;
        this
    }

    /// Loads the page at `url`.
    pub async fn load(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url})).await;
        self.until("location.protocol.startsWith('http') && document.readyState == 'complete'")
            .await;
    }

    /// Calls a method and returns its result.
    pub async fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let bytes = format!("{request}\0");
        self.commands.write_all(bytes.as_bytes()).await.unwrap();
        loop {
            let mut bytes = Vec::new();
            let read = self.messages.read_until(0, &mut bytes);
            ends(method, read).await.unwrap();
            assert_eq!(bytes.pop(), Some(0), "Chromium ended during {method}");
            let mut message: Value = serde_json::from_slice(&bytes).unwrap();
            if message["id"] == self.last_id {
                assert!(message["error"].is_null(), "{request}: {message}");
                return message["result"].take();
            }
            self.events.push(message);
        }
    }

    /// The value of a JavaScript expression.
    pub async fn eval(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let mut result = self.call("Runtime.evaluate", params).await;
        assert!(
            result["exceptionDetails"].is_null(),
            "{expression}: {result}"
        );
        result["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is truthy.
    pub async fn until(&mut self, condition: &str) {
        let expression = format!("!!({condition})");
        until(condition, async || self.eval(&expression).await == true).await;
    }

    /// Presses and releases `Tab`, `Enter` or the space bar.
    pub async fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            " " => (32, " "),
            _ => panic!("no key code for {key:?}"),
        };
        for (kind, text) in [("keyDown", text), ("keyUp", "")] {
            let event =
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", event).await;
        }
    }

    /// The accessibility tree in reading order, as a screen reader gets it.
    pub async fn accessibility(&mut self) -> Vec<Accessible> {
        let tree = self.call("Accessibility.getFullAXTree", json!({})).await;
        let nodes = tree["nodes"].as_array().unwrap();
        let (mut stack, mut result) = (vec![&nodes[0]], Vec::new());
        while let Some(node) = stack.pop() {
            let children = node["childIds"].as_array().into_iter().flatten().rev();
            stack.extend(children.filter_map(|id| nodes.iter().find(|it| it["nodeId"] == *id)));
            if node["ignored"] == true {
                continue;
            }
            let text = |field: &str| node[field]["value"].as_str().unwrap_or("").to_owned();
            let mut properties = node["properties"].as_array().into_iter().flatten();
            result.push(Accessible {
                role: text("role"),
                name: text("name"),
                is_focused: properties.any(|it| it["name"] == "focused"),
            });
        }
        result
    }

    /// Role and name of the element that has the focus: `link Limits`.
    pub async fn focused(&mut self) -> String {
        let tree = self.accessibility().await;
        let node = tree.iter().rfind(|node| node.is_focused).unwrap();
        format!("{} {}", node.role, node.name)
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for event in &self.events[self.events.len().saturating_sub(30)..] {
                eprintln!("-- chromium: {:.300}", event["params"].to_string());
            }
        }
    }
}
