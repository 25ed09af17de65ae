//! A replica that the node attaches for a server without Opus code.

use std::{net::SocketAddr, sync::Mutex};

use opus_apps::AppRef;
use opus_ipc::message::ServerHost;
use opus_site::{
    AttachOptions, Role,
    routes::{Exposure, NewReplica, Offer, Port, ReplicaReport, Target},
};

use crate::runtime::{
    Handle,
    replicas::{NODE_CONN, SharedPort},
};

/// An attachment as a replica. Dropping it detaches, and leaves its clients connected.
#[derive(Debug)]
pub struct NodeReplica {
    handle: Handle,
    att: u32,
}

impl NodeReplica {
    /// Attaches a local TCP port, which is not ready yet.
    pub async fn attach(
        handle: Handle,
        app: &str,
        port: u16,
        permit: Option<Vec<u8>>,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let app: AppRef = app.parse()?;
        let mut options = AttachOptions {
            holder: true,
            ..AttachOptions::default()
        };
        options.permits.extend(permit);
        let requested = handle.ask(move |core| {
            if core.is_cut_off(&app) {
                return Err("limits.month is used up");
            }
            let (att, answer) = core.attach(app, Role::Peer, options);
            core.mark_component(att);
            Ok((att, answer))
        });
        let (att, answer) = requested.await??;
        let port = Port { udp: false, port };
        let replica = NewReplica {
            overlay: answer.await??.overlay,
            att,
            ports: vec![(port, Target::HOSTED_PORT)],
            exposure: Exposure::Tested(None),
            leased: true,
            offer: Offer::default(),
        };
        let shared = SharedPort {
            host: ServerHost::Local,
            port,
            requested: Target::HOSTED_PORT,
            has_proxy_header: false,
            seen: Mutex::default(),
        };
        let inserted = handle.ask(move |core| {
            core.replicas().insert(NODE_CONN, replica, vec![shared]);
            core.replicas().set_ready(att, Some(false));
        });
        inserted.await?;
        Ok(Self { handle, att })
    }

    /// Announces the server's address and its work. Returns `false` if the attachment has ended.
    pub async fn update(
        &self,
        at: SocketAddr,
        is_ready: bool,
        work: Option<ReplicaReport>,
    ) -> bool {
        let att = self.att;
        let updated = self.handle.ask(move |core| {
            core.site().program_id(att)?;
            let overlay = core.replicas().set_bound(att, at.ip())?;
            if let Some(work) = work {
                core.report(overlay, att, work);
            }
            core.replicas().set_ready(att, Some(is_ready))
        });
        matches!(updated.await, Ok(Some(_)))
    }
}

impl Drop for NodeReplica {
    fn drop(&mut self) {
        let att = self.att;
        self.handle.order(move |core| core.detach(att));
    }
}
