//! Audiences, groups, guests and names in a closed network. Each machine has its own home.

mod changes;
mod names;
mod specs;
mod table;

use std::{fs::File, process::Output};

use serde_json::Value;

use super::{
    bench::{Bench, Node, TCP, code, ends, errors, printed, until},
    closed::{becomes, invite, start},
    share::server::WebServer,
};

/// A node with its own keys, whose commands have no default audience.
pub(crate) struct Machine {
    pub(crate) home: Bench,
    pub(crate) node: Node,
}

impl Machine {
    /// Creates the network. The machine is named `server`.
    pub(crate) async fn first() -> Self {
        Self::first_named("server").await
    }

    pub(crate) async fn first_named(name: &str) -> Self {
        let home = Bench::new();
        let node = start(&home, &format!("create --label {name}"), TCP).await;
        Self { home, node }
    }

    /// Invites a machine with the `flags` of `invite`, and waits until it knows its name.
    pub(crate) async fn admit(&self, flags: &str) -> Self {
        let home = Bench::new();
        let node = start(&home, &invite(&self.home, flags).await.0, TCP).await;
        becomes(&node, "member").await;

        let (id, new) = (node.id().await, Self { home, node });
        new.lists(&id).await;
        new
    }

    /// Waits until the roster here names the machine `id`.
    pub(crate) async fn lists(&self, id: &str) {
        until("the name", async || {
            let list = self
                .node
                .connect("test")
                .await
                .machines(false)
                .await
                .unwrap();
            (list.machines.iter()).any(|machine| machine.peer == id && machine.name.is_some())
        })
        .await;
    }

    async fn run(&self, line: &str) -> Output {
        let mut command = self.home.command(&format!("--socket n/s {line}"));
        self.home
            .replace("request", "GET /name HTTP/1.0\r\nHost: a\r\n\r\n");
        let request = File::open(self.home.path("request")).unwrap();
        command.env_remove("OPUS_SHARE_TO").stdin(request);
        ends(line, command.output()).await.unwrap()
    }

    pub(crate) async fn text(&self, line: &str) -> String {
        let output = self.run(line).await;
        assert_eq!(code(&output), 0, "{line}: {}", errors(&output));
        printed(&output)
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json")).await).unwrap()
    }

    async fn fails(&self, line: &str, exit: i32, words: &str) {
        let output = self.run(line).await;
        let errors = errors(&output);
        assert_eq!(code(&output), exit, "{line}: {errors}");
        assert!(errors.contains(words), "{line}: {errors}");
    }

    /// Lets the node keep a share of `server` at port 80, and returns the full name.
    async fn share(&self, server: &WebServer, flags: &str) -> String {
        let line = format!("share 80:{} --keep {flags}", server.port);
        self.json(&line).await["app"].as_str().unwrap().to_owned()
    }

    /// Waits until the path `/name` of the service `app` has this `text`.
    async fn reads(&self, app: &str, text: &str) {
        until(&format!("{app} gives {text}"), async || {
            printed(&self.run(&format!("forward {app} -:80")).await).ends_with(text)
        })
        .await;
    }

    /// Waits until `line` exits with 4, and returns its message.
    async fn is_refused(&self, line: &str) -> String {
        super::bench::eventually(&format!("a refusal of {line}"), async || {
            let output = self.run(line).await;
            (code(&output) == 4).then(|| errors(&output))
        })
        .await
    }
}
