//! `network.show` and `network.update`, and the membership in `status` and `doctor`.

use opus_apps::{PeerName, Permit};
use opus_config::wall_clock::since_1970;
use opus_ipc::message::{
    Check, Code, Empty, Fault,
    network::{InvitationLine, NetworkMember, NetworkUpdate, NetworkView},
};
use opus_member::{Admission, Invitation, InviteError, Membership};
use opus_runtime::{Core, Handle, admission::Gatekeeper};

use super::checks::{bad, good};

const NEW_CODE: &str = "ask an inviter for a code, stop this node, and run `opus-node join CODE`; \
                        with the network's key, `opus-node invite --key FILE` is enough";

/// The start of the cause with which `status` reports a refused code.
pub const REFUSED: &str = "the invitation is refused";
/// With a full list of guests, so many fit into one message. `network.machines` has all.
const EXPELLED_SHOWN_MAX: usize = 1_000;

pub(super) async fn show(handle: &Handle) -> Result<NetworkView, Fault> {
    // `expel` builds on this view, so it must include a charter that has just arrived.
    handle.ask(Core::sync_charter).await?;
    let admission = closed(handle)?.read();
    let row = |node, joined| {
        let is_member = admission.check(node, handle.me()).is_ok();
        NetworkMember {
            peer: PeerName(node).to_string(),
            state: if is_member { "member" } else { "expelled" }.to_owned(),
            label: None,
            invitation: None,
            joined,
        }
    };
    let own = admission.joined_s().map(|it| row(handle.me(), it));
    let admitted = admission
        .guests()
        .admitted()
        .iter()
        .map(|it| NetworkMember {
            label: it.label.clone(),
            invitation: Some(it.invitation.clone()),
            ..row(it.node, it.joined_s)
        });
    let open = admission.guests().open(since_1970().as_secs());
    let invitations = open.map(|it| InvitationLine {
        id: it.id(),
        label: it.label.clone(),
        uses_left: it.uses_left,
        expires: it.expires_s,
    });
    let expelled = admission.expelled().iter().take(EXPELLED_SHOWN_MAX);
    Ok(NetworkView {
        members: own.into_iter().chain(admitted).collect(),
        invitations: invitations.collect(),
        expelled: expelled.map(|&it| PeerName(it).to_string()).collect(),
        inviter: admission.inviter().map(|it| PeerName(it).to_string()),
        version: admission.version(),
        unlisted: admission.unlisted().map(|it| PeerName(it).to_string()),
    })
}

pub(super) async fn update(handle: &Handle, params: NetworkUpdate) -> Result<Empty, Fault> {
    let gatekeeper = closed(handle)?;
    gatekeeper.change(|it| apply(it, params))?;
    publish(handle, gatekeeper).await
}

/// Starts to spread a change, and stores it.
pub(super) async fn publish(handle: &Handle, gatekeeper: &Gatekeeper) -> Result<Empty, Fault> {
    handle.ask(Core::sync_charter).await?;
    gatekeeper.flush().await.map_err(|error| {
        Fault::new(
            Code::Internal,
            format!("a restart would undo the change: {error}"),
        )
    })?;
    Ok(Empty {})
}

fn apply(admission: &mut Admission, params: NetworkUpdate) -> Result<(), Fault> {
    let now_s = since_1970().as_secs();
    if params.charter.is_some_and(|it| !admission.learn(&it)) {
        return Err(Fault::new(
            Code::Denied,
            "the key is not this network's key",
        ));
    }
    if let Some(permit) = params.permit {
        let permit = Permit::decode(&permit);
        let permit = permit.map_err(|it| Fault::new(Code::BadRequest, it.to_string()))?;
        let appointed = admission.appoint(now_s, permit);
        appointed.map_err(|it| Fault::new(Code::Denied, it.to_string()))?;
    }
    if let Some(new) = params.invite {
        let invitation = Invitation {
            digest: new.digest,
            label: new.label,
            uses_left: new.uses,
            expires_s: new.expires,
            is_cancelled: false,
            is_guest: new.guest,
        };
        admission.invite(now_s, invitation).map_err(|error| {
            let code = match error {
                InviteError::NotInviter => Code::Denied,
                InviteError::Label => Code::BadRequest,
                InviteError::Codes | InviteError::Members | InviteError::Renewals => Code::Quota,
            };
            Fault::new(code, error.to_string())
        })?;
    }
    if params.cancel.is_some_and(|id| !admission.cancel(&id)) {
        let msg = "this node has no such code; `opus-node members` lists its codes";
        return Err(Fault::new(Code::NotFound, msg));
    }
    Ok(())
}

pub(super) fn closed(handle: &Handle) -> Result<&Gatekeeper, Fault> {
    let msg = "the network is open; `opus-node create` starts a closed one";
    handle
        .gatekeeper()
        .ok_or_else(|| Fault::new(Code::Unsupported, msg))
}

/// Errors: this node is expelled, so no replica is reachable.
pub(super) fn require_not_expelled(handle: &Handle) -> Result<(), Fault> {
    if membership(handle) == "expelled" {
        let fault = Fault::new(Code::Denied, "this node is expelled from the network");
        return Err(fault.help("opus-node status"));
    }
    Ok(())
}

/// The field `membership` of the status.
pub(super) fn membership(handle: &Handle) -> &'static str {
    match handle.gatekeeper().map(|it| it.read().membership()) {
        None => "open",
        Some(Membership::Uninvited | Membership::Joining | Membership::Refused(_)) => "joining",
        Some(Membership::Member) => "member",
        Some(Membership::Expelled | Membership::InviterExpelled) => "expelled",
    }
}

/// The check `membership` of `doctor`.
pub fn check(gatekeeper: &Gatekeeper) -> Check {
    let admission = gatekeeper.read();
    let (cause, fix) = match admission.membership() {
        Membership::Uninvited => (
            "the network is closed, and this node has no certificate".to_owned(),
            NEW_CODE,
        ),
        Membership::Joining => (
            "the inviter has not admitted this node yet".to_owned(),
            "check that the inviter runs, and that its port is open; this node keeps trying",
        ),
        Membership::Refused(why) => (format!("{REFUSED}: {why}"), NEW_CODE),
        Membership::InviterExpelled => ("this node's inviter is expelled".to_owned(), NEW_CODE),
        Membership::Expelled => (
            "this node is expelled from the network".to_owned(),
            "ask the network's operator; a return needs a new identity and a new code",
        ),
        Membership::Member => match (gatekeeper.failure(), admission.unlisted()) {
            (Some(error), _) => (
                format!("the membership is not stored, so no node is admitted here: {error}"),
                "make the data directory writable, and free space on its disk",
            ),
            (None, Some(node)) => (
                format!(
                    "no statement expels {}, so some members may admit it",
                    PeerName(node)
                ),
                "repeat `opus-node expel` for that node",
            ),
            (None, None) => return good("membership"),
        },
    };
    bad("membership", cause, fix.to_owned())
}
