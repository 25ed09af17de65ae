//! `dicast define` and `dicast set`: custom keys and this node's values.
//!
//! A value lives as long as the connection that set it. Plain `set` therefore only shows that the
//! node accepts the value. `set --hold` stays connected until interrupted, and sets the value again
//! after a restart of the node.

use std::time::Duration;

use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::{DicastDefine, DicastSet},
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    args::{DefineArgs, Global, SetArgs},
    connect::{connect, connect_with_retry},
    exit::{Exit, Failure},
    output::Output,
};

/// Retry timeout while the node is down or the definition has not arrived.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which `--hold` sets the value again.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// Defines a key for the whole network.
pub(super) async fn define(
    global: &Global,
    args: &DefineArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let defined = client.call(&definition(args)).await?;
    output.done(&defined, |to| {
        let known = if defined.new {
            ""
        } else {
            " (already defined)"
        };
        writeln!(to, "{} is key {}{known}", defined.name, defined.key)
    })
}

fn definition(args: &DefineArgs) -> DicastDefine {
    DicastDefine {
        name: args.name.clone(),
        function: args.function.clone(),
        range: (args.min, args.max),
        eps: args.eps,
        eager: args.eager.then_some(true),
        exact: args.inexact.then_some(false),
        statistical: args.statistical.then_some(true),
        age_ms: args.age,
    }
}

/// Sets this node's value of a key while the command runs.
pub(super) async fn set(
    global: &Global,
    args: &SetArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let params = DicastSet {
        key: args.name.clone(),
        value: args.value,
        weight: args.weight,
    };
    if args.hold {
        let client = connect_with_retry(global, RETRY_TIMEOUT).await?;
        return hold(&client, &params, output).await;
    }
    let client = connect(global).await?;
    client.call(&params).await?;
    print_value(&params, false, output)?;
    Ok(Exit::Done)
}

/// Keeps the value set until interrupted. Returns only on failure.
async fn hold(client: &Client, params: &DicastSet, output: &mut Output) -> Result<Exit, Failure> {
    let mut is_printed = false;
    let mut held_at = Instant::now();
    loop {
        match client.call(params).await {
            Ok(_) => {
                held_at = Instant::now();
                if !std::mem::replace(&mut is_printed, true) {
                    print_value(params, true, output)?;
                }
            }
            Err(error) if is_transient(&error) && held_at.elapsed() < RETRY_TIMEOUT => {}
            Err(error) => return Err(error.into()),
        }
        sleep(RENEW_INTERVAL).await;
    }
}

/// Whether the same call may succeed a little later.
fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Lost(_) => true,
        CallError::Fault(fault) => fault.retry_ms.is_some() && fault.code != Code::BadRequest,
        // The client has already retried.
        CallError::Connect(_) | CallError::Malformed(_) => false,
    }
}

fn print_value(params: &DicastSet, held: bool, output: &mut Output) -> Result<(), Failure> {
    let DicastSet { key, value, weight } = params;
    let document = json!({"key": key, "value": value, "weight": weight, "held": held});
    output.result(&document, |to| {
        let weight = weight.map_or_else(String::new, |weight| format!(" with weight {weight}"));
        if held {
            writeln!(to, "{key}: {value}{weight}, until interrupted")
        } else {
            writeln!(
                to,
                "{key}: {value}{weight} accepted; it expires when this command exits, unless you \
                 use --hold"
            )
        }
    })?;
    Ok(output.flush()?)
}

#[cfg(test)]
mod tests {
    use opus_ipc::Fault;

    use super::*;

    #[test]
    fn omitted_options_use_the_defaults_of_the_node() {
        let mut args = DefineArgs {
            name: "t".to_owned(),
            function: "mean".to_owned(),
            min: -40.0,
            max: 60.0,
            eps: None,
            eager: false,
            inexact: false,
            statistical: false,
            age: None,
        };
        let plain = definition(&args);
        let options = (
            plain.eps,
            plain.eager,
            plain.exact,
            plain.statistical,
            plain.age_ms,
        );
        assert_eq!(options, (None, None, None, None, None));
        args.inexact = true;
        args.eager = true;
        let full = definition(&args);
        assert_eq!((full.exact, full.eager), (Some(false), Some(true)));
        assert_eq!(full.range, (-40.0, 60.0));
    }

    #[test]
    fn retries_only_transient_errors() {
        let fault = |code| Fault::new(code, "x");
        assert!(is_transient(&CallError::Lost(None)));
        let soon = fault(Code::NotFound).retry_ms(1_000);
        assert!(is_transient(&CallError::Fault(soon)));
        assert!(!is_transient(&CallError::Fault(fault(Code::Busy))));
    }
}
