//! Mistakes that do not stop a deployment, but that its owner would otherwise learn from visitors.

use opus_apps::{AppRef, Spec};
use opus_ipc::{
    client::{CallError, Client},
    message::AppList,
};

use crate::output::warn;

/// Warns if the name of the new application `app` exists under another key. In an open network, a
/// refusal would let any stranger block a name.
pub(crate) async fn of_namesake(client: &Client, app: &AppRef) -> Result<(), CallError> {
    if client.machines(false).await.is_ok() {
        return Ok(());
    }

    let mut list = AppList::default();
    loop {
        let mut page = client.call(&list).await?;
        if let Some(other) = page
            .iter()
            .find(|line| line.app.split('.').next() == Some(&app.name) && line.state != "retired")
        {
            warn(&format!(
                "{} already exists, but has another owner's key; this creates a second one, which \
                 its gateways do not serve; for an update, check --key",
                other.app
            ));
            return Ok(());
        }

        list.after = page.pop().map(|line| line.app);
        if list.after.is_none() {
            return Ok(());
        }
    }
}

/// Warns if `--copies` differs from the number that the hosts of a store give.
pub(super) fn of_ignored_copies(spec: &Spec, wanted: Option<u8>) {
    let copies = spec.content.as_ref().map(|content| content.copies);
    if spec.state.is_some() && wanted.is_some() && wanted != copies {
        warn("--copies has no effect, since exactly the hosts of the store hold the component");
    }
}
