//! The methods of the feature `state`.

use super::{CallError, Client};
use crate::{
    message::{
        Code, Empty, Fault,
        state::{
            CALL_KEYS_MAX, StateCommit, StateCommitted, StateExport, StateGet, StateKeys,
            StateList, StateLoad, StatePage, StatePrepare, StateSecrets, StateSetSecret, StateShow,
            StateValues, StateView,
        },
    },
    method::Method,
};

impl Client {
    /// Reads keys of a store.
    pub async fn state_get(&self, params: &StateGet) -> Result<StateValues, CallError> {
        check_count(params.keys.len(), "keys")?;
        self.call(params).await
    }

    /// Returns a page of the keys of a store.
    pub async fn state_list(&self, params: &StateList) -> Result<StateKeys, CallError> {
        self.call(params).await
    }

    /// Changes a store atomically. Only after the code `deadline` may a failed one take effect.
    ///
    /// A connection that is lost during the call gives `deadline` too, instead of
    /// [`CallError::Lost`]. That is not transient, so [`retry`](super::retry) cannot commit twice.
    pub async fn state_commit(&self, params: &StateCommit) -> Result<StateCommitted, CallError> {
        check_count(params.conditions.len(), "conditions")?;
        check_count(params.ops.len(), "operations")?;

        match self.call(params).await {
            Err(lost @ CallError::Lost(_)) => {
                let msg = format!("{lost}; the write may have taken effect");
                let fault = Fault::new(Code::Deadline, msg);
                Err(fault.help("read the keys before you write again").into())
            }
            result => result,
        }
    }

    /// Returns the size and the hosts of a store.
    pub async fn state_show(&self, params: &StateShow) -> Result<StateView, CallError> {
        self.call(params).await
    }

    /// Returns the secrets of a store. For its owner and its component.
    pub async fn state_secrets(&self, params: &StateShow) -> Result<StateSecrets, CallError> {
        self.call_shared(Method::StateSecrets, params).await
    }

    /// Sets or deletes a secret. For the owner.
    pub async fn state_set_secret(&self, params: &StateSetSecret) -> Result<Empty, CallError> {
        self.call(params).await
    }

    /// Returns a page of an export. For the owner.
    pub async fn state_export(&self, params: &StateExport) -> Result<StatePage, CallError> {
        self.call(params).await
    }

    /// Checks the hosts of a new spec, and may found its store. For the owner.
    pub async fn state_prepare(&self, params: &StatePrepare) -> Result<Empty, CallError> {
        self.call(params).await
    }

    /// Adds entries to a store that this node has just founded. For the owner.
    pub async fn state_load(&self, params: &StateLoad) -> Result<Empty, CallError> {
        self.call(params).await
    }
}

/// The node checks this too, but it closes the connection at a frame with very many elements.
fn check_count(count: usize, what: &str) -> Result<(), Fault> {
    if count <= CALL_KEYS_MAX {
        return Ok(());
    }

    let msg = format!("the call has {count} {what}; the limit is {CALL_KEYS_MAX}");
    Err(Fault::new(Code::TooLarge, msg).help("split it into several calls"))
}
