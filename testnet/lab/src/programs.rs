//! Connects programs to the nodes of a lab, and deploys their applications.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::Context;
use opus_apps::{App, SignedApp, Spec};
use opus_core::NodeId;
use opus_ipc::{
    client::{Attachment, Client, Config, Dial, Dialling, Io},
    message::{AppDeploy, As, AttachParams, Member, MemberEvent, MemberState},
    serve::{Peer, Server},
};
use tokio::io::DuplexStream;

use crate::{Lab, lab::NETWORK};

/// Buffer size between a program and its node.
const DUPLEX_BYTES: usize = 16 << 10;

/// The IPC endpoint of one node. Like the path of a socket, it stays valid across restarts.
#[derive(Clone, Debug, Default)]
pub struct Door(Arc<Mutex<Option<Server>>>);

impl Door {
    /// Connects a program as `peer`. Fails if the node is not running.
    pub fn open(&self, peer: Peer) -> io::Result<DuplexStream> {
        let server = self.server().clone();
        let server = server.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (program, side) = tokio::io::duplex(DUPLEX_BYTES);
        tokio::spawn(async move { server.serve(side, peer).await });
        Ok(program)
    }

    pub(crate) fn server(&self) -> MutexGuard<'_, Option<Server>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Dial for Door {
    fn dial(&self) -> Dialling<'_> {
        Box::pin(async move { Ok(Box::new(self.open(Peer::admin())?) as Box<dyn Io>) })
    }

    fn name(&self) -> String {
        "a node of the lab".to_owned()
    }
}

impl Lab {
    /// Connects a program to a running node. Its attachments wait for their spec to reach the
    /// node, and its calls fail once the node is killed.
    pub async fn client(&self, node: usize) -> anyhow::Result<Client> {
        let client = Client::with(Box::new(self.door(node)), Config::new("lab")).await;
        let client = client.with_context(|| format!("n{node} is not running"))?;
        client.set_patience(Duration::ZERO);
        Ok(client)
    }

    /// Signs an application with the owner's key of this lab.
    pub fn sign(&self, spec: &Spec) -> anyhow::Result<App> {
        let owner = self.config().seed.derive("owner", 0).bytes();
        Ok(SignedApp::sign(spec, NETWORK, &owner)?.verify(NETWORK)?)
    }

    /// Signs an application, and deploys it on node 0.
    pub async fn deploy(&self, spec: &Spec) -> anyhow::Result<App> {
        self.deploy_at(0, spec).await
    }

    /// Signs an application, and deploys it on `node`.
    pub async fn deploy_at(&self, node: usize, spec: &Spec) -> anyhow::Result<App> {
        let app = self.sign(spec)?;
        let params = AppDeploy {
            signed: app.signed.encode(),
            dry_run: None,
        };
        self.client(node).await?.call(&params).await?;
        Ok(app)
    }

    /// Attaches a new program on `node`, as soon as the spec has reached it.
    pub async fn attach(&self, node: usize, app: &App, role: As) -> anyhow::Result<Attachment> {
        let params = AttachParams::new(app.app.to_string(), role);
        Ok(self.client(node).await?.attach_with(params).await?)
    }
}

/// Waits until the source reports `count` joined sinks.
pub async fn joined(source: &Attachment, count: usize) -> anyhow::Result<()> {
    track_joined(source, count, &mut BTreeSet::new()).await
}

/// Like [`joined`], but leaves the sinks in `joined`, even if it is cancelled.
pub(crate) async fn track_joined(
    source: &Attachment,
    count: usize,
    joined: &mut BTreeSet<NodeId>,
) -> anyhow::Result<()> {
    let mut members = source.watch_members().await?;
    while joined.len() < count {
        let item = members.next().await;
        if let MemberEvent::Member(Member {
            id,
            role: As::Sink,
            state,
            ..
        }) = item.context("the node closed the membership stream")??
        {
            if state == MemberState::Joined {
                joined.insert(id);
            } else {
                joined.remove(&id);
            }
        }
    }
    Ok(())
}
