//! Shorthands for single methods, lists of several pages, and tunnels.

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;

use super::{CallError, Client, ConnectError, connection::greet};
use crate::{
    body::{Body, Raw},
    message::{
        Code, ContentPut, ContentReport, ContentServing, ContentShow, ContentView, ContentWant,
        Empty, Fault, FromClient, FromNode, Hello, ListedReplica, NameForget, NameLine, NameList,
        NameSet, Names, OverlayShow, RouteList, ShareKeep, ShareLine, ShareStop, Shares,
        TunnelOpen, TunnelOpened, TunnelParams, TunnelPermit,
        crowd::{BeginFile, CrowdView},
        frame::Named,
        machines::{MachineList, MachinesQuery, NetworkAmend, NodeFind, RunningApps},
        network::{NetworkUpdate, NetworkView},
        reach::{HostPage, ReachNames, ReachView},
        refresh::{AppRefresh, Refreshed},
        relay::RelayStatus,
        survey::{NodePing, OverlayTree, Pinged},
        transfers::{TransferAccept, TransferOpen},
    },
    method::Method,
    tunnel::{Transport, Tunnel},
    wire::{FRAME_MAX, ReadError, Reader},
};

/// Maximum pages of one list: the most nodes that a root lists. It bounds a faulty root's list.
const PAGES_MAX: usize = 4_096;

impl Client {
    /// Returns the node's pinned names, and in a closed network the claimed ones.
    pub async fn names(&self) -> Result<Vec<NameLine>, CallError> {
        let Names { mut names, claimed } = self.call(&NameList {}).await?;
        names.retain(|pin| claimed.iter().all(|line| line.name != pin.name));
        names.extend(claimed);
        names.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(names)
    }

    /// Pins the local `name` to the application `app`. For admins.
    pub async fn set_name(&self, name: &str, app: &str) -> Result<NameLine, CallError> {
        let (name, app) = (name.to_owned(), app.to_owned());
        let params = NameSet { name, app };
        self.call(&params).await
    }

    /// Removes the pin of a local name. For admins.
    pub async fn forget_name(&self, name: &str) -> Result<(), CallError> {
        let name = name.to_owned();
        let params = NameForget { name };
        let Empty {} = self.call(&params).await?;
        Ok(())
    }

    /// Returns the commands that the node keeps.
    pub async fn shares(&self) -> Result<Shares, CallError> {
        self.call_shared(Method::ShareList, &Empty {}).await
    }

    /// Lets the node run a command at each start. Fails if its first run fails. For admins.
    pub async fn keep_share(&self, params: &ShareKeep) -> Result<ShareLine, CallError> {
        self.call(params).await
    }

    /// Ends and removes a kept command. For admins.
    pub async fn stop_share(&self, name: &str) -> Result<(), CallError> {
        let params = ShareStop {
            name: name.to_owned(),
        };
        let Empty {} = self.call(&params).await?;
        Ok(())
    }

    /// Returns the members and codes of a closed network. For admins.
    pub async fn network(&self) -> Result<NetworkView, CallError> {
        self.call_shared(Method::NetworkShow, &Empty {}).await
    }

    /// Changes the charter or the codes of a closed network. For admins.
    pub async fn update_network(&self, params: &NetworkUpdate) -> Result<(), CallError> {
        let Empty {} = self.call(params).await?;
        Ok(())
    }

    /// Returns all machines of a closed network. With `call`, it first finds those that are online.
    pub async fn machines(&self, call: bool) -> Result<MachineList, CallError> {
        let mut query = MachinesQuery { call, after: None };
        let mut all = MachineList::default();
        loop {
            let page = self.call(&query).await?;
            all.machines.extend(page.machines);
            all.groups.extend(page.groups);
            all.in_doubt = page.in_doubt;

            if page.next.is_none() {
                return Ok(all);
            }
            query = MachinesQuery {
                call: false,
                after: page.next,
            };
        }
    }

    /// Changes the list of machines of a closed network. For admins.
    pub async fn amend_network(&self, params: &NetworkAmend) -> Result<(), CallError> {
        let Empty {} = self.call(params).await?;
        Ok(())
    }

    /// Returns the peer id that a name or a shortened id selects. See [`NodeFind`].
    pub async fn find_node(&self, peer: &str, grants: bool) -> Result<String, CallError> {
        let params = NodeFind {
            peer: peer.to_owned(),
            grants,
        };
        let found = self.call(&params).await?;
        Ok(found.peer)
    }

    /// Returns the sites, services and streams that run, with their URLs.
    pub async fn running(&self) -> Result<RunningApps, CallError> {
        self.call_shared(Method::NodeRunning, &Empty {}).await
    }

    /// Returns the rules of `allow`, the added LANs, and this machine's name.
    pub async fn reach(&self) -> Result<ReachView, CallError> {
        self.call_shared(Method::ReachShow, &Empty {}).await
    }

    /// Returns all machines and services with their addresses, or none if the list still has the
    /// revision `unless`. One that changes between its pages has the revision of the first.
    pub async fn hosts(&self, unless: Option<u64>) -> Result<HostPage, CallError> {
        let mut list = self.call(&ReachNames { skip: 0, unless }).await?;
        let mut is_at_end = list.hosts.is_empty();
        while !is_at_end {
            let skip = u32::try_from(list.hosts.len()).unwrap_or(u32::MAX);
            let page = self.call(&ReachNames { skip, unless: None }).await?;
            is_at_end = page.hosts.is_empty();
            list.hosts.extend(page.hosts);
        }
        Ok(list)
    }

    /// Returns the whole tree of an overlay of which the node is a member.
    pub async fn tree(&self, params: &OverlayShow) -> Result<OverlayTree, CallError> {
        self.call_shared(Method::OverlayTree, params).await
    }

    /// Measures the path to another node. Fails with `deadline` if that node does not reply.
    pub async fn ping(&self, params: &NodePing) -> Result<Pinged, CallError> {
        self.call(params).await
    }

    /// Returns once the node has compared its spec of `app`, a full name, with those of its peers.
    /// Call it before signing a version.
    ///
    /// Errors: `unavailable` while the node reaches none of its network.
    pub async fn refresh(&self, app: &str) -> Result<Refreshed, CallError> {
        let app = app.to_owned();
        self.call(&AppRefresh { app }).await
    }

    /// Declares the next frames of an attachment as a file.
    pub async fn begin_file(&self, params: &BeginFile) -> Result<(), CallError> {
        let Empty {} = self.call(params).await?;
        Ok(())
    }

    /// Returns the files and partners of `app` at this node.
    pub async fn crowd(&self, app: &str) -> Result<CrowdView, CallError> {
        let app = app.to_owned();
        self.call_shared(Method::CrowdShow, &OverlayShow { app })
            .await
    }

    /// Calls `node.relay`.
    pub async fn relay(&self) -> Result<RelayStatus, CallError> {
        self.call_shared(Method::NodeRelay, &Empty {}).await
    }

    /// Passes pieces of a hosted application to the node.
    pub async fn put_content(&self, params: &ContentPut) -> Result<(), CallError> {
        let Empty {} = self.call(params).await?;
        Ok(())
    }

    /// Waits until the node has a piece on disk. For hosted replicas.
    pub async fn want_content(&self, params: &ContentWant) -> Result<(), CallError> {
        let Empty {} = self.call(params).await?;
        Ok(())
    }

    /// Reports the totals of a hosted replica, and returns the manifest that it must serve.
    pub async fn report_content(
        &self,
        params: &ContentReport,
    ) -> Result<ContentServing, CallError> {
        self.call(params).await
    }

    /// Returns the holders of `app`, or without it the applications that the node holds.
    pub async fn content(&self, app: Option<&str>) -> Result<ContentView, CallError> {
        let app = app.map(str::to_owned);
        self.call(&ContentShow { app }).await
    }

    /// Returns all replicas of a service. Each page of up to 16 nodes takes a round trip to the
    /// service's root, so this is for overviews, not for each client.
    ///
    /// Fails with `unavailable` if the root does not answer.
    pub async fn replicas(&self, app: &str) -> Result<Vec<ListedReplica>, CallError> {
        let (mut params, mut all) = (RouteList::new(app, None), Vec::new());
        for _ in 0..PAGES_MAX {
            let page = self.call(&params).await?;
            all.extend(page.nodes);
            params.after = page.next;
            if params.after.is_none() {
                break;
            }
        }
        Ok(all)
    }

    /// Opens a tunnel to a replica, on a new connection to the node. Waits for a restarting node
    /// like any call.
    ///
    /// Fails with `unavailable` if no replica accepts, and with `not_found` if none has the port.
    /// A private service needs [`Self::permit_tunnels`] first, and otherwise fails with `denied`.
    pub async fn tunnel(&self, params: &TunnelOpen) -> Result<(TunnelOpened, Tunnel), CallError> {
        self.take_over(Method::TunnelOpen, Raw::of(params)).await
    }

    /// Connects the hosted component of `app` to an HTTPS server. The node speaks TLS, so the
    /// tunnel carries plain HTTP/1.1. Fails with `denied` unless the spec and the node allow it.
    pub async fn tunnel_https(
        &self,
        app: &str,
        host: &str,
        port: Option<u16>,
    ) -> Result<Tunnel, CallError> {
        let params = TunnelParams {
            app: app.to_owned(),
            https: Some(host.to_owned()),
            port,
            ..TunnelParams::default()
        };
        let opened = self.take_over(Method::TunnelOpen, Raw::of(&params));
        Ok(opened.await?.1)
    }

    /// Lets the node store `permit`, for this user's tunnels to `app` and for its gateways.
    ///
    /// Fails with `denied` if the service is private, and no given or stored permit is valid.
    pub async fn permit_tunnels(&self, app: &str, permit: Option<&[u8]>) -> Result<(), CallError> {
        let params = TunnelPermit {
            app: app.to_owned(),
            permit: permit.map(<[u8]>::to_vec),
        };
        let Empty {} = self.call(&params).await?;
        Ok(())
    }

    /// Opens the link of a transfer to another node.
    pub async fn open_transfer(&self, params: &TransferOpen) -> Result<Tunnel, CallError> {
        let opened = self.take_over(Method::TransferOpen, Raw::of(params));
        Ok(opened.await?.1)
    }

    /// Waits for the link of a transfer. Returns it with the peer id of the other node.
    pub async fn accept_transfer(
        &self,
        params: &TransferAccept,
    ) -> Result<(String, Tunnel), CallError> {
        let (opened, link) = (self.take_over(Method::TransferAccept, Raw::of(params))).await?;
        Ok((opened.node, link))
    }

    /// Calls a method that takes over its connection, on a new one.
    pub(super) async fn take_over(
        &self,
        method: Method,
        params: Raw,
    ) -> Result<(TunnelOpened, Tunnel), CallError> {
        // This waits for a node that restarts, and checks its version.
        self.link().await?;

        let dial = &self.inner.dial;
        let no_node = |error| ConnectError::NoNode {
            at: dial.name(),
            error,
        };
        let hello = Hello::new(&self.inner.config.app);
        if let Some(socket) = dial.dial_socket() {
            return open_tunnel(socket.await.map_err(no_node)?, &hello, method, params).await;
        }
        open_tunnel(dial.dial().await.map_err(no_node)?, &hello, method, params).await
    }

    /// Calls a method whose parameter type does not tell it from others.
    pub(super) async fn call_shared<P: Body, A: Body>(
        &self,
        method: Method,
        params: &P,
    ) -> Result<A, CallError> {
        let params = Raw::of(params);
        Ok(self.call_raw(method.name(), params).await?.get()?)
    }
}

async fn open_tunnel(
    mut io: impl Transport,
    hello: &Hello,
    method: Method,
    params: Raw,
) -> Result<(TunnelOpened, Tunnel), CallError> {
    let mut out = BytesMut::new();
    FromClient::Hello(hello.clone()).write(&mut out);
    let request = FromClient::Req {
        call: 1,
        method: Named::Known(method),
        params,
    };
    request.write(&mut out);
    let written = io.write_all(&out).await;
    let mut reader = Reader::new(io, FRAME_MAX);
    greet(&mut reader, written).await?;
    loop {
        let frame = match reader.next().await {
            Ok(frame) => FromNode::read(&frame),
            Err(ReadError::Refused(refusal)) => Err(refusal),
            Err(ReadError::Closed | ReadError::Io(_)) => return Err(CallError::Lost(None)),
        };
        match frame.map_err(|refusal| CallError::Lost(Some(refusal.into())))? {
            FromNode::Res { result, .. } => {
                let (io, buffered) = reader.into_parts();
                return Ok((result.get()?, Tunnel::new(io, buffered)));
            }
            FromNode::Err { fault, .. } => return Err(fault.into()),
            FromNode::Goaway(_) => {}
            FromNode::Welcome(_) | FromNode::Item { .. } | FromNode::End { .. } => {
                let fault = Fault::new(
                    Code::BadRequest,
                    format!("not a reply to {}", method.name()),
                );
                return Err(CallError::Lost(Some(fault)));
            }
        }
    }
}
