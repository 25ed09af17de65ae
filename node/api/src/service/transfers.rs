//! The methods `transfer.*`, which serve `send` and `receive`.

use opus_apps::PeerName;
use opus_core::{NodeId, codec};
use opus_fetch::Digest;
use opus_ipc::{
    message::{
        Code, Empty, Fault, TunnelOpened,
        transfers::{TransferAccept, TransferBegin, TransferConfirm, TransferOpen, TransferRun},
    },
    serve::{Conn, TunnelReply},
};
use opus_runtime::tunnel::{ClientPermit, LinkChoice, Reached, Unreached};

use super::{ctx::ServiceCtx, machines::parse_peer, network, ping, routes};

pub(super) async fn begin(ctx: &ServiceCtx, conn: &Conn, params: TransferBegin) -> TransferRun {
    let key = Digest::of(&codec::encode(&(conn.peer.uid, params.key)));
    let run = ctx.tunnels.begin_run(conn.id, key, params.run).await;
    TransferRun { run }
}

pub(super) async fn end(ctx: &ServiceCtx, params: TransferRun) -> Empty {
    ctx.tunnels.end_run(params.run).await;
    Empty {}
}

pub(super) async fn confirm(ctx: &ServiceCtx, params: TransferConfirm) -> Empty {
    let (subject, receipt) = (Digest(*params.subject), Digest(*params.receipt));
    ctx.tunnels.confirm_transfer(subject, receipt).await;
    Empty {}
}

pub(super) async fn open(ctx: &ServiceCtx, params: TransferOpen, reply: TunnelReply) {
    let reached = tokio::select! {
        reached = reach(ctx, &params) => reached,
        () = reply.over() => return,
    };
    let (permit, link) = match reached {
        Ok(reached) => reached,
        Err(fault) => return reply.err(fault),
    };

    if let Some(program) = reply.accept(&opened(link.node)).await {
        let carried = ctx.tunnels.carry_program(program, false, link);
        if let Err(error) = permit.during(carried).await {
            tracing::debug!(peer = params.peer, %error, "the link of a transfer was cut");
        }
    }
}

pub(super) async fn accept(ctx: &ServiceCtx, params: TransferAccept, reply: TunnelReply) {
    let take = async {
        network::require_not_expelled(&ctx.handle)?;
        Ok(ctx.tunnels.take_link(&choice_of(params)?).await?)
    };
    let link = tokio::select! {
        link = take => link,
        () = reply.over() => return,
    };

    match link {
        Ok(link) => {
            if let Some(program) = reply.accept(&opened(link.peer)).await {
                link.join(program);
            }
        }
        Err(fault) => reply.err(fault),
    }
}

async fn reach(ctx: &ServiceCtx, params: &TransferOpen) -> Result<(ClientPermit, Reached), Fault> {
    let (peer, node) = (&params.peer, parse_peer(&params.peer)?);
    network::require_not_expelled(&ctx.handle)?;
    if node == ctx.handle.me() {
        return Err(Fault::new(Code::BadRequest, format!("{peer} is this node")));
    }
    if ping::is_expelled(&ctx.handle, node) {
        let msg = format!("{peer} is expelled from the network");
        return Err(Fault::new(Code::Denied, msg));
    }

    let permit = routes::admit(ctx, None).await?;
    match ctx.tunnels.open_link(node, params.direct).await {
        Ok(link) => Ok((permit, link)),
        Err(Unreached::Full) => {
            let msg = format!("{peer} has reached its limit on clients");
            Err(Fault::new(Code::Quota, msg))
        }
        Err(Unreached::Unavailable | Unreached::NoPort | Unreached::Denied) => {
            let silence = ctx
                .handle
                .ask(move |core| ping::explain_silence(core, node));
            let (cause, fix) = silence.await?;
            Err(Fault::new(Code::Unavailable, cause).help(fix))
        }
    }
}

fn choice_of(params: TransferAccept) -> Result<LinkChoice, Fault> {
    if let Some(run) = params.run {
        return Ok(LinkChoice::Run(run));
    }

    let senders = params.from.parse();
    let senders = senders.map_err(|why| Fault::new(Code::BadRequest, format!("from {why}")))?;
    let skipped = params.skip.into_iter().map(|receipt| Digest(*receipt));
    Ok(LinkChoice::Offers(senders, skipped.collect()))
}

fn opened(node: NodeId) -> TunnelOpened {
    TunnelOpened {
        app: String::new(),
        node: PeerName(node).to_string(),
    }
}
