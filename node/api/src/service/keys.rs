//! `dicast.define`, `dicast.set` and `dicast.unset`: aggregation keys of local programs.
//!
//! These requests enter the loop's queue in the order of the calls. So the later of two values
//! wins, and the end of a connection is handled after all of its requests.

use std::{sync::Arc, time::Duration};

use opus_dicast::{
    Refusal as DicastRefusal,
    aggregate::{KeySpec, Mode, Sample, Urgency},
};
use opus_ipc::{
    Body,
    message::{Code, Defined, DicastDefine, DicastSet, DicastUnset, Empty, Fault},
    serve::{Conn, Reply},
};
use opus_runtime::{Core, KeyReply};
use opus_site::keys::{self, Program, Refusal};
use tokio::{sync::oneshot, time::timeout};

use super::ctx::ServiceCtx;

/// Maximum wait for dicast's refusal, which normally arrives within one iteration of the loop.
const REFUSAL_WAIT: Duration = Duration::from_secs(5);
/// Retry delay for temporary failures.
const RETRY_MS: u64 = 1_000;

pub(super) fn define(ctx: &ServiceCtx, params: DicastDefine, reply: Reply<Defined>) {
    let spec = match spec_of(&params) {
        Ok(spec) => spec,
        Err(fault) => return reply.err(fault),
    };
    let name = params.name.clone();
    let done = move |key, new| Defined { key, name, new };
    run_in_order(ctx, reply, done, move |core| {
        core.define_key(&params.name, spec)
    });
}

pub(super) fn set(ctx: &ServiceCtx, conn: &Arc<Conn>, params: DicastSet, reply: Reply<Empty>) {
    let sample = match params.weight {
        Some(weight) => Sample::Weighted(params.value, weight),
        None => Sample::Number(params.value),
    };
    let program = Program {
        conn: conn.id,
        app: conn.app.clone(),
    };
    let done = |_, _| Empty {};
    run_in_order(ctx, reply, done, move |core| {
        core.set_key(&program, &params.key, sample)
    });
}

pub(super) fn unset(ctx: &ServiceCtx, conn: &Arc<Conn>, params: DicastUnset, reply: Reply<Empty>) {
    let conn = conn.id;
    let done = |_, _| Empty {};
    run_in_order(ctx, reply, done, move |core| {
        core.unset_key(conn, &params.key)
    });
}

/// Runs `ask` in the loop, after all earlier requests.
fn run_in_order<T: Body>(
    ctx: &ServiceCtx,
    reply: Reply<T>,
    done: impl FnOnce(u16, bool) -> T + Send + 'static,
    ask: impl FnOnce(&mut Core) -> KeyReply + Send + 'static,
) {
    let ticket = match ctx.handle.reserve() {
        Ok(Some(ticket)) => ticket,
        Ok(None) => return reply.err(busy("the node is too busy")),
        Err(stopped) => return reply.err(stopped.into()),
    };
    ticket.order(move |core| {
        // The client is gone, so its value would never be withdrawn.
        if reply.is_over() {
            return;
        }
        if core.is_draining() {
            let msg = "the node is draining and is leaving the hierarchy";
            return reply.err(Fault::new(Code::Unavailable, msg));
        }
        match ask(core) {
            KeyReply::Done { key, new } => reply.ok(&done(key, new)),
            KeyReply::Refused(refusal) => reply.err(refused(&refusal)),
            KeyReply::Busy => reply.err(busy("too many key changes are pending")),
            KeyReply::Pending(refusal) => {
                opus_transport::task::spawn(async move { reply.err(await_refusal(refusal).await) });
            }
        }
    });
}

/// Builds the spec of a key. Errors: the function is unknown.
fn spec_of(params: &DicastDefine) -> Result<KeySpec, Fault> {
    let Some(function) = keys::parse_function(&params.function) else {
        let msg = format!(
            "no function {:?}; there are count, sum, mean, weighted mean, variance, min, max, \
             quantiles, and top 1 to top 16",
            params.function
        );
        return Err(Fault::new(Code::BadRequest, msg));
    };
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a value beyond f32 becomes infinite and is rejected"
    )]
    let eps = params.eps.unwrap_or(0.0) as f32;
    let mut spec = KeySpec::new(function, params.range, eps);
    if params.eager == Some(true) {
        spec.urgency = Urgency::Eager;
    }
    if params.statistical == Some(true) {
        spec.mode = Mode::Statistical;
    }
    spec.exact_in_cluster = params.exact.unwrap_or(true);
    if let Some(ms) = params.age_ms {
        spec.age_max = Duration::from_millis(ms);
    }
    Ok(spec)
}

fn busy(msg: &str) -> Fault {
    Fault::new(Code::Busy, msg).retry_ms(RETRY_MS)
}

/// Converts a refusal of the site manager to a fault.
fn refused(refusal: &Refusal) -> Fault {
    let fault = |code| Fault::new(code, refusal.to_string());
    match refusal {
        Refusal::Name(_) | Refusal::Spec(_) | Refusal::Distinct => {
            fault(Code::BadRequest).help("opus-node dicast define --help")
        }
        Refusal::Value { name, .. } => {
            fault(Code::BadRequest).help(format!("opus-node dicast {name}"))
        }
        Refusal::Number { number, .. } | Refusal::Differs { number, .. } => {
            fault(Code::Exists).help(format!("opus-node dicast {number}"))
        }
        Refusal::InUse(_) | Refusal::Held { .. } => fault(Code::Busy),
        Refusal::Full(_) => fault(Code::Quota).help("opus-node dicast"),
        Refusal::Undefined(_) => fault(Code::NotFound)
            .help("opus-node dicast define --help")
            .retry_ms(RETRY_MS),
        Refusal::NoValue(_) => fault(Code::NotFound),
    }
}

/// Waits for dicast's refusal, and converts it to a fault.
async fn await_refusal(refusal: oneshot::Receiver<DicastRefusal>) -> Fault {
    let Ok(Ok(refusal)) = timeout(REFUSAL_WAIT, refusal).await else {
        let msg = "dicast neither applied nor refused the change within 5 s";
        return Fault::new(Code::Unavailable, msg).retry_ms(RETRY_MS);
    };
    match refusal {
        DicastRefusal::KeysFull => {
            let msg = "the network has 63 keys, the maximum; a key expires ten minutes after \
                 its last value";
            Fault::new(Code::Quota, msg).help("opus-node dicast")
        }
        DicastRefusal::Owned(owner) => {
            let owner = opus_swarm::peer_id(&owner);
            let msg =
                format!("node {owner} defined the key first, and only that node can change it");
            Fault::new(Code::Exists, msg).help("opus-node dicast")
        }
        DicastRefusal::Spec(error) => {
            let msg = format!("invalid key definition: {error}");
            Fault::new(Code::BadRequest, msg).help("opus-node dicast define --help")
        }
        DicastRefusal::BuiltIn => Fault::new(Code::Exists, "this is a built-in key"),
        DicastRefusal::Sample => Fault::new(
            Code::BadRequest,
            "the value does not match the key's function",
        ),
        DicastRefusal::NoValue => Fault::new(Code::NotFound, "this node has no value for the key"),
        DicastRefusal::Started | DicastRefusal::NotStarted | DicastRefusal::UnknownMeasurement => {
            let msg = "the node has not joined the hierarchy yet";
            Fault::new(Code::Unavailable, msg).retry_ms(RETRY_MS)
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    async fn fault_for(refusal: DicastRefusal) -> Fault {
        let (sender, receiver) = oneshot::channel();
        sender.send(refusal).unwrap();
        await_refusal(receiver).await
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_and_timeout_become_faults() {
        assert_eq!(fault_for(DicastRefusal::KeysFull).await.code, Code::Quota);
        let owned = fault_for(DicastRefusal::Owned(NodeId([7; 32]))).await;
        assert_eq!(owned.code, Code::Exists);
        let peer = opus_swarm::peer_id(&NodeId([7; 32])).to_string();
        assert!(owned.msg.contains(&peer), "{}", owned.msg);
        let (sender, receiver) = oneshot::channel::<DicastRefusal>();
        let silence = await_refusal(receiver).await;
        assert_eq!(silence.code, Code::Unavailable);
        assert_eq!(silence.retry_ms, Some(RETRY_MS));
        drop(sender);
    }

    #[test]
    fn definition_becomes_a_spec_with_defaults() {
        let mut params = DicastDefine {
            name: "t".to_owned(),
            function: "top-3".to_owned(),
            range: (0.0, 8.0),
            eps: None,
            eager: None,
            exact: None,
            statistical: None,
            age_ms: None,
        };
        let default = spec_of(&params).unwrap();
        let function = opus_dicast::aggregate::Function::TopK(3);
        assert_eq!(default, KeySpec::new(function, (0.0, 8.0), 0.0));
        params.eager = Some(true);
        params.exact = Some(false);
        params.statistical = Some(true);
        params.age_ms = Some(500);
        let spec = spec_of(&params).unwrap();
        assert_eq!(spec.urgency, Urgency::Eager);
        assert_eq!(spec.mode, Mode::Statistical);
        assert!(!spec.exact_in_cluster);
        assert_eq!(spec.age_max.as_millis(), 500);
        params.function = "average".to_owned();
        assert_eq!(spec_of(&params).unwrap_err().code, Code::BadRequest);
    }
}
