//! The feature `state`: checks a program's right, and passes its call to the stores.

use std::sync::Arc;

use bytes::Bytes;
use opus_apps::{
    PeerName, Permit, PermitError, Spec, StateRight, overlay_of, state_right, store_name,
};
use opus_core::NodeId;
use opus_ipc::{
    message::{
        Code, Empty, Fault, Role,
        state::{
            StateCommit, StateCommitted, StateExport, StateGet, StateKeys, StateList, StateLoad,
            StatePage, StatePrepare, StateSecrets, StateSetSecret, StateShow, StateValues,
            StateView,
        },
    },
    serve::Conn,
};
use opus_runtime::{permits::PermitScope, stores::NodeStores};
use opus_store::{Caller, Environment, StoreApp, StoreId};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
    names::pin_on_use,
};

/// What a call does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    Write,
    ReadSecrets,
    Manage,
    Export,
    /// An export from one host, which may have kept a retired store.
    Salvage,
}

/// A program's connection, and the node that serves it.
#[derive(Clone, Copy)]
pub(super) struct CallingProgram<'a> {
    pub(super) ctx: &'a ServiceCtx,
    pub(super) conn: &'a Conn,
}

impl<'a> CallingProgram<'a> {
    pub(super) async fn get(self, mut params: StateGet) -> Result<StateValues, Fault> {
        let caller = self
            .caller(&params.app, params.permit.take(), Purpose::Read)
            .await?;
        caller.get(params).await
    }

    pub(super) async fn list(self, mut params: StateList) -> Result<StateKeys, Fault> {
        let caller = self
            .caller(&params.app, params.permit.take(), Purpose::Read)
            .await?;
        caller.list(params).await
    }

    pub(super) async fn commit(self, mut params: StateCommit) -> Result<StateCommitted, Fault> {
        let caller = self
            .caller(&params.app, params.permit.take(), Purpose::Write)
            .await?;
        caller.commit(params).await
    }

    /// See [`Caller::commit_in_order`]. All `commits` have one application and one permit.
    pub(super) async fn commit_in_order(
        self,
        commits: Vec<StateCommit>,
    ) -> Vec<Result<StateCommitted, Fault>> {
        let Some(first) = commits.first() else {
            return Vec::new();
        };
        match self
            .caller(&first.app, first.permit.clone(), Purpose::Write)
            .await
        {
            Ok(caller) => caller.commit_in_order(commits).await,
            Err(fault) => vec![Err(fault); commits.len()],
        }
    }

    pub(super) async fn show(self, params: StateShow) -> Result<StateView, Fault> {
        let caller = self
            .caller(&params.app, params.permit, Purpose::Read)
            .await?;
        Ok(caller.show().await)
    }

    pub(super) async fn secrets(self, params: StateShow) -> Result<StateSecrets, Fault> {
        let caller = self
            .caller(&params.app, params.permit, Purpose::ReadSecrets)
            .await?;
        caller.secrets().await
    }

    pub(super) async fn set_secret(self, params: StateSetSecret) -> Result<Empty, Fault> {
        let caller = self
            .caller(&params.app, params.permit, Purpose::Manage)
            .await?;
        caller.set_secret(params.name, params.value).await?;
        Ok(Empty {})
    }

    pub(super) async fn export(self, params: StateExport) -> Result<StatePage, Fault> {
        let from = params
            .from
            .as_deref()
            .map(str::parse::<PeerName>)
            .transpose();
        let from = from.map_err(|cause| Fault::new(Code::BadRequest, format!("from {cause}")))?;

        let purpose = from.map_or(Purpose::Export, |_| Purpose::Salvage);
        let caller = self.caller(&params.app, params.permit, purpose).await?;
        caller.export(from.map(|from| from.0), params.cursor).await
    }

    pub(super) async fn prepare(self, params: StatePrepare) -> Result<Empty, Fault> {
        let node = self.stores()?;
        let (name, owner) = self.owned(&params.app, params.permit.as_ref())?;
        let spec = Spec::from_cbor(&params.spec);
        let spec = spec.map_err(|error| Fault::new(Code::BadRequest, error.to_string()))?;
        let Some(table) = spec.state.filter(|_| spec.name == name) else {
            return Err(Fault::new(
                Code::BadRequest,
                "the spec has no store of this application",
            ));
        };

        let (me, overlay) = (self.ctx.handle.me(), overlay_of(&name, &owner));
        let store = StoreId {
            overlay,
            group: table.group,
        };
        let current = node.stores.app(overlay).filter(|app| app.id() == store);
        let is_new = |host| current.as_ref().is_none_or(|app| !app.table.has_host(host));
        let has_grown = current
            .as_ref()
            .is_some_and(|app| app.table.bytes_max < table.bytes_max);

        let hosts = table.hosts.iter().map(|host| host.0);
        let asked = hosts.filter(|&host| has_grown || is_new(host));
        let (own, others): (Vec<NodeId>, Vec<_>) = asked.partition(|&host| host == me);
        let mut refusals = node
            .stores
            .check_hosts(overlay, owner, &table, &others)
            .await;
        // A host that is down must not prevent a larger quota.
        refusals.retain(|(host, fault)| is_new(*host) || fault.code == Code::Quota);

        if params.found {
            let mut holders = self.holders_without_table(&params.app).await?;
            holders.retain(|holder| *holder != me && !others.contains(holder));
            let answers = node.stores.check_hosts(overlay, owner, &table, &holders);
            let answers = answers.await.into_iter();
            refusals.extend(answers.filter(|(_, fault)| fault.code == Code::Exists));
        }

        // The owner's own node needs no `--hosting`.
        if !own.is_empty()
            && let Err(cause) = node.env.promise_room(overlay, table.bytes_max)
        {
            refusals.push((me, Fault::new(Code::Quota, cause)));
        }
        if !refusals.is_empty() {
            return Err(refusal_of_hosts(&refusals));
        }

        if params.found {
            node.stores.found(overlay, &table).await?;
        }
        Ok(Empty {})
    }

    /// The nodes that would be the hosts of a store whose table an update has dropped.
    async fn holders_without_table(self, app: &str) -> Result<Vec<NodeId>, Fault> {
        let name = parse_app(app)?;
        let holders = self.ctx.handle.ask(move |core| {
            let spec = &core.site().app(&name).ok()?.app.spec;
            let content = spec.content.as_ref().filter(|_| spec.may_hide_store())?;
            Some(content.hosts.iter().map(|host| host.node).collect())
        });
        Ok(holders.await?.unwrap_or_default())
    }

    pub(super) async fn load(self, params: StateLoad) -> Result<Empty, Fault> {
        let (name, owner) = self.owned(&params.app, params.permit.as_ref())?;
        let store = StoreId {
            overlay: overlay_of(&name, &owner),
            group: params.group,
        };

        let stores = &self.stores()?.stores;
        if !params.entries.is_empty() || !params.hand_over {
            stores.load(store, params.entries).await?;
        }
        if params.hand_over {
            let permit = decode_permit(&params.permit.unwrap_or_default())?;
            stores.hand_over(store, name, owner, permit).await?;
        }
        Ok(Empty {})
    }

    async fn caller(
        self,
        app: &str,
        permit: Option<Bytes>,
        purpose: Purpose,
    ) -> Result<Caller<'a>, Fault> {
        let node = self.stores()?;
        let store = match node.recent(app) {
            Some(store) => store,
            None => self.find(node, app).await?,
        };
        if store.spec.retired && purpose != Purpose::Salvage {
            let fault = Fault::new(Code::NotFound, format!("{app} is retired"));
            return Err(fault.help(format!(
                "for 7 days: opus-node state export {app} --from HOST"
            )));
        }

        let permit = self.authorize(node, &store, permit, purpose).await?;
        Ok(node.stores.caller(store, permit))
    }

    async fn find(self, node: &NodeStores, app: &str) -> Result<Arc<StoreApp>, Fault> {
        let name = parse_app(app)?;
        pin_on_use(self.ctx, Some(app)).await;
        let found = self.ctx.handle.ask(move |core| {
            let app = core.site().app(&name).map(|row| row.app);
            app.map(|app| (app.overlay, app.precedence(), app.spec.state.is_some()))
        });
        let (overlay, precedence, has_table) = found.await?.map_err(refused)?;

        let store = node.app(app, overlay, precedence, has_table).await?;
        store.ok_or_else(|| {
            let fault = Fault::new(Code::NotFound, format!("{app} has no store"));
            fault.help("opus-node state create NAME, or deploy with --state")
        })
    }

    /// Returns the permit that the hosts need to see, if they need one.
    async fn authorize(
        self,
        node: &NodeStores,
        app: &StoreApp,
        given: Option<Bytes>,
        purpose: Purpose,
    ) -> Result<Option<Permit>, Fault> {
        let (me, peer, permits) = (node.env.me(), &self.conn.peer, &self.ctx.process.permits);
        let needed = purpose.right();

        if let Some(given) = given {
            let permit = decode_permit(&given)?;
            let right = app.right_by(&*node.env, me, &permit)?;
            if right < needed {
                return Err(denied(app, me, needed));
            } else if right != StateRight::Own && peer.role != Role::Component {
                permits.keep(peer.uid, permit.clone()).await;
            }
            return Ok(Some(permit));
        }

        // The dispatcher has checked that a component names its own application.
        let is_entitled = match purpose {
            Purpose::Read | Purpose::Write => peer.role != Role::App,
            Purpose::ReadSecrets => peer.role == Role::Component,
            // The admin of a host can read its files anyway.
            Purpose::Export | Purpose::Salvage => {
                peer.role == Role::Admin && app.table.has_member(me)
            }
            Purpose::Manage => false,
        };
        // A revoked or former host still has its own copy.
        if is_entitled && (app.trusts(me) || purpose == Purpose::Salvage) {
            return Ok(None);
        }

        let scope = match peer.role {
            Role::Admin => PermitScope::All,
            Role::App | Role::Component => PermitScope::User(peer.uid),
        };
        let stored = permits.of_service(overlay_of(&store_name(&app.spec.name), &app.owner), scope);
        let mut stored = stored
            .iter()
            .filter_map(|permit| Permit::decode(permit).ok());
        let permit = stored.find(|permit| {
            app.right_by(&*node.env, me, permit)
                .is_ok_and(|right| right >= needed)
        });
        permit.map(Some).ok_or_else(|| denied(app, me, needed))
    }

    /// Checks the owner's permit for an application that need not exist. Returns name and owner.
    fn owned(self, app: &str, permit: Option<&Bytes>) -> Result<(String, [u8; 32]), Fault> {
        let env = &self.stores()?.env;
        let app = parse_app(app)?;
        let owner = app
            .owner
            .ok_or_else(|| Fault::new(Code::BadRequest, "app lacks its owner"))?;

        let permit = decode_permit(permit.map_or(&[], |permit| &permit[..]))?;
        let right = state_right(&permit, &app.name, &owner, env.network(), env.me());
        let has_expired = permit
            .claim()
            .rejected_from_s()
            .is_some_and(|end| end <= env.unix_s());
        if right != Ok(StateRight::Own) || has_expired {
            return Err(Fault::new(Code::Denied, "this needs the owner's key"));
        }
        Ok((app.name, owner))
    }

    fn stores(self) -> Result<&'a NodeStores, Fault> {
        let message = "this node runs inside another program, and has no stores";
        self.ctx
            .stores
            .as_deref()
            .ok_or_else(|| Fault::new(Code::Unsupported, message))
    }
}

impl Purpose {
    const fn right(self) -> StateRight {
        match self {
            Self::Read => StateRight::Read,
            Self::Write => StateRight::Write,
            Self::ReadSecrets | Self::Manage | Self::Export | Self::Salvage => StateRight::Own,
        }
    }
}

fn decode_permit(given: &[u8]) -> Result<Permit, Fault> {
    let denied = |error: PermitError| Fault::new(Code::Denied, error.to_string());
    Permit::decode(&Permit::input_bytes(given)).map_err(denied)
}

fn denied(app: &StoreApp, me: NodeId, needed: StateRight) -> Fault {
    let (name, me, role) = (app.name(), PeerName(me), needed.name());
    if needed == StateRight::Own {
        let message = format!("only the owner of {name} may do this");
        return Fault::new(Code::Denied, message).help("pass the owner's key with --key");
    }

    let message = format!("this program has no permit to {role} the store of {name}");
    let help =
        format!("the owner runs: opus-node app permit {name} --node {me} --role {role} --key FILE");
    Fault::new(Code::Denied, message).help(help)
}

fn refusal_of_hosts(refusals: &[(NodeId, Fault)]) -> Fault {
    let describe = |(host, fault): &(NodeId, Fault)| {
        format!("{} cannot host the store: {}", PeerName(*host), fault.msg)
    };
    let causes: Vec<String> = refusals.iter().map(describe).collect();

    let is_silence = refusals
        .iter()
        .all(|(_, fault)| fault.code == Code::Unavailable);
    let code = if is_silence {
        Code::Unavailable
    } else {
        Code::Quota
    };
    Fault::new(code, causes.join("; "))
}
