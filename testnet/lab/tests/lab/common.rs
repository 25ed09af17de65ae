//! A lab with one application and its programs.

use std::time::Duration;

use opus_apps::{App, Spec};
use opus_core::Seed;
use opus_ipc::{
    client::{Attachment, CallError},
    message::As,
};
use opus_lab::{Lab, LabConfig, SLACK_MS, TreeReport};
use opus_samples::ticker::{self, Followed};
use tokio::task::JoinHandle;

/// A program that follows the ticker.
pub(crate) type Follower = JoinHandle<Result<Followed, CallError>>;

/// A lab with one application.
pub(crate) struct TestApp {
    pub(crate) lab: Lab,
    pub(crate) seed: u64,
    pub(crate) app: App,
}

impl TestApp {
    /// `nodes` on a generated wide-area network; the ticker is deployed on node 0.
    pub(crate) async fn start(nodes: usize, seed: u64) -> Self {
        let config = LabConfig::wide_area(nodes, Seed::new(seed)).unwrap();
        Self::of(config, seed, &ticker::spec().unwrap()).await
    }

    /// Starts a lab with a custom application.
    pub(crate) async fn of(config: LabConfig, seed: u64, spec: &Spec) -> Self {
        let lab = Lab::start(config).unwrap();
        let app = lab.deploy(spec).await.unwrap();
        Self { lab, seed, app }
    }

    pub(crate) async fn source(&self) -> Attachment {
        self.lab.attach(0, &self.app, As::Source).await.unwrap()
    }

    /// A follower on `node`, in a task of its own.
    pub(crate) async fn follow(&self, node: usize) -> Follower {
        let client = self.lab.client(node).await.unwrap();
        let app = self.app.app.to_string();
        tokio::spawn(async move {
            let attachment = ticker::attach(&client, &app, As::Sink).await?;
            ticker::follow(&attachment, |_, _| {}).await
        })
    }

    /// Attaches the source and a follower on every other node, and waits until all have joined.
    pub(crate) async fn join_all(&self) -> (Attachment, Vec<Follower>) {
        let source = self.source().await;
        let mut followers = Vec::new();
        for node in 1..self.lab.len() {
            followers.push(self.follow(node).await);
        }
        opus_lab::joined(&source, followers.len()).await.unwrap();
        (source, followers)
    }

    /// Waits until all running nodes are attached and within the bound; at most `limit` of
    /// virtual time.
    pub(crate) async fn converged(&self, limit: Duration) -> TreeReport {
        let members = self.lab.running().count();
        let tree = self.lab.converged(&self.app, members, SLACK_MS, limit);
        let tree = tree.await;
        tree.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed))
    }
}
