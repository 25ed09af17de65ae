//! The interfaces beyond WASI 0.2: key-value stores, variables and logging.
//!
//! Drafts of one interface do not link with each other, so each has a thin adapter to [`Buckets`].

use std::sync::Arc;

use wasmtime::{
    Result,
    component::{Component, HasSelf, Linker, Resource, ResourceTable},
};

use self::bindings::{
    Extras,
    wasi::{config::store as config, logging::logging},
};
use super::{
    buckets::{Bucket, Buckets},
    output::GuestOutput,
    secrets::Secrets,
};

/// Converts a fault to the error of a key-value interface. All have these three cases.
macro_rules! error_from_fault {
    ($error:ty) => {
        impl From<opus_ipc::message::Fault> for $error {
            fn from(fault: opus_ipc::message::Fault) -> Self {
                use opus_ipc::message::Code;

                if fault.code == Code::NotFound {
                    Self::NoSuchStore
                } else if fault.code == Code::Denied {
                    Self::AccessDenied
                } else {
                    Self::Other(format!("{}: {}", fault.code.name(), fault.msg))
                }
            }
        }
    };
}

mod draft;
mod draft2;
mod spin;
#[cfg(test)]
mod tests;
mod unused;
mod variables;

mod bindings {
    wasmtime::component::bindgen!({
        world: "opus:host/extras",
        imports: {
            "wasi:config/store": trappable,
            "wasi:logging/logging": trappable,
            "fermyon:spin/variables": trappable,
            default: async | trappable,
        },
        with: {
            "wasi:keyvalue/store@0.2.0-draft.bucket": crate::http::buckets::Bucket,
            "wasi:keyvalue/store@0.2.0-draft2.bucket": crate::http::buckets::Bucket,
            "wasi:keyvalue/atomics@0.2.0-draft2.cas": crate::http::buckets::Snapshot,
            "fermyon:spin/key-value.store": crate::http::buckets::Bucket,
        },
    });
}

/// Other names under which toolchains import the same functions.
const CONFIG_NAMES: [&str; 2] = [
    "wasi:config/store@0.2.0-draft-2024-09-27",
    "wasi:config/store@0.2.0-draft",
];
const LOGGING_NAME: &str = "wasi:logging/logging";

/// Maximum open buckets and snapshots of an instance. JavaScript drops them only when it collects.
const HANDLES_MAX: usize = 100_000;

/// What these interfaces know of one instance.
#[derive(Default)]
pub(super) struct Imports {
    buckets: Buckets,
    handles: ResourceTable,
    env: Arc<[(String, String)]>,
    secrets: Arc<Secrets>,
    log: GuestOutput,
}

impl Imports {
    pub(super) fn new(
        buckets: Buckets,
        env: Arc<[(String, String)]>,
        secrets: Arc<Secrets>,
    ) -> Self {
        let mut handles = ResourceTable::new();
        handles.set_max_capacity(HANDLES_MAX);

        Self {
            buckets,
            handles,
            env,
            log: GuestOutput::new(Arc::clone(&secrets)),
            secrets,
        }
    }

    fn bucket(&self, handle: &Resource<Bucket>) -> Result<Bucket> {
        Ok(self.handles.get(handle)?.clone())
    }

    fn close<T: 'static>(&mut self, handle: Resource<T>) -> Result<()> {
        self.handles.delete(handle)?;
        Ok(())
    }
}

impl logging::Host for Imports {
    fn log(&mut self, level: logging::Level, context: String, message: String) -> Result<()> {
        let level = match level {
            logging::Level::Trace => "trace",
            logging::Level::Debug => "debug",
            logging::Level::Info => "info",
            logging::Level::Warn => "warn",
            logging::Level::Error => "error",
            logging::Level::Critical => "critical",
        };

        let gap = if context.is_empty() { "" } else { " " };
        self.log
            .write_line(&format!("{level}{gap}{context}: {message}"));
        Ok(())
    }
}

pub(super) fn add_to_linker<T: Send>(
    linker: &mut Linker<T>,
    component: &Component,
    imports: fn(&mut T) -> &mut Imports,
) -> Result<()> {
    type Data = HasSelf<Imports>;

    unused::add_to_linker(linker, component)?;
    Extras::add_to_linker::<T, Data>(linker, imports)?;
    for name in CONFIG_NAMES {
        config::add_to_linker_instance::<T, Data>(&mut linker.instance(name)?, imports)?;
    }
    logging::add_to_linker_instance::<T, Data>(&mut linker.instance(LOGGING_NAME)?, imports)
}
