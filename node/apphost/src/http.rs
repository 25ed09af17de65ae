//! Serves a standard `wasi:http` component, with one instance for each request.
//!
//! [`compile`] runs ahead of time, in a process of its own. [`serve`] maps the result into memory,
//! so a replica starts without compiling and its instances share the component's initial memory.

use std::{fs, io, path::Path, time::Duration};

use opus_content::PieceDir;
use opus_fetch::Digest;
use opus_web::WebReplica;
use wasmtime::{
    Config, Engine, ModuleVersionStrategy, PoolingAllocationConfig,
    component::{Component, Linker},
    error::Context as _,
};
use wasmtime_wasi_http::p2::bindings::ProxyPre;

pub use self::instance::InstanceState;
use self::{
    calls::StoreCalls, instance::LoadedComponent, instances::Instances, memory::MemoryPools,
    outgoing::Services, secrets::SecretsCache,
};
use crate::engine::{TABLE_MAX, start_ticker};

mod buckets;
mod calls;
mod checksum;
mod imports;
mod instance;
mod instances;
mod memory;
mod outgoing;
mod output;
mod secrets;

/// Maximum concurrent instances. An interpreter changes about 1 MiB of its initial memory.
const INSTANCES_MAX: u32 = 32;

/// Memories and tables of an ordinary instance. A composed one with more counts as several.
const MEMORIES_PER_INSTANCE: u32 = 2;
const TABLES_PER_INSTANCE: u32 = 8;

/// Time for which an instance computes before the others run.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Compiles the component of `manifest` into `output`, unless `dir` has code for this engine.
///
/// Errors: it is not a `wasi:http` component, or has imports that cannot be linked.
pub fn compile(dir: &PieceDir, manifest: &Digest, output: &Path) -> wasmtime::Result<()> {
    let engine = engine()?;
    let manifest = dir.manifest(manifest)?;
    if map_compiled(&engine, &dir.compiled(&manifest)).is_ok() {
        return Ok(());
    }
    let mut wasm = Vec::new();
    for digest in manifest.files().iter().flat_map(|file| &file.pieces) {
        wasm.extend_from_slice(&dir.read(digest)?);
    }
    let component = Component::new(&engine, wasm).context("cannot compile the component")?;
    link(&component)?;
    fs::write(output, checksum::append(component.serialize()?))
        .context("cannot store the compiled component")
}

/// Serves the compiled component until `stop` resolves.
pub async fn serve(replica: WebReplica, stop: impl Future) -> wasmtime::Result<()> {
    let engine = engine()?;
    start_ticker(&engine, TIME_SLICE);
    let dir = replica.dir.clone();
    let services = Services::new(replica.client.clone(), &replica.app);
    let calls = StoreCalls::new(replica.client.clone(), &replica.app);
    let secrets = SecretsCache::start(calls.clone());
    let instances = Instances::new(INSTANCES_MAX);
    let memory = MemoryPools::default();
    let load = |manifest| -> wasmtime::Result<_> {
        let component = map_compiled(&engine, &dir.compiled(&manifest))?;
        let needs = component
            .resources_required()
            .context("it imports a module")?;
        let for_memories = needs.num_memories.div_ceil(MEMORIES_PER_INSTANCE);
        let for_tables = needs.num_tables.div_ceil(TABLES_PER_INSTANCE);
        Ok(LoadedComponent {
            proxy: link(&component)?,
            env: manifest.index.env.into(),
            weight: for_memories.max(for_tables).max(1),
            instances: instances.clone(),
            memory: memory.clone(),
            services: services.clone(),
            calls: calls.clone(),
            secrets: secrets.clone(),
        })
    };
    let load = |_, manifest| load(manifest).map_err(|error| io::Error::other(format!("{error:#}")));
    Ok(replica.serve(load, stop).await?)
}

fn engine() -> wasmtime::Result<Engine> {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_stacks(INSTANCES_MAX)
        .total_core_instances(u32::MAX)
        .total_memories(INSTANCES_MAX * MEMORIES_PER_INSTANCE)
        .max_memories_per_component(INSTANCES_MAX * MEMORIES_PER_INSTANCE)
        .max_memories_per_module(MEMORIES_PER_INSTANCE)
        .max_memory_size(memory::SIZE_MAX)
        .total_tables(INSTANCES_MAX * TABLES_PER_INSTANCE)
        .max_tables_per_component(INSTANCES_MAX * TABLES_PER_INSTANCE)
        .max_tables_per_module(TABLES_PER_INSTANCE)
        .table_elements(TABLE_MAX)
        // Clearing a small table costs less than the page faults after releasing it.
        .table_keep_resident(64 << 10);
    let mut config = Config::new();
    config.allocation_strategy(pool).epoch_interruption(true);
    // Copy-on-write images come from the compiled file, so the sandbox permits them. Without one,
    // a request to Python takes four times as long and copies the interpreter's whole heap.
    config.memory_guaranteed_dense_image_size(memory::SIZE_MAX as u64);
    // wasmtime compares only its major version, but a patch release may correct the compiler.
    let version = format!("wasmtime {}", wasmtime_environ::VERSION);
    config.module_version(ModuleVersionStrategy::Custom(version))?;

    Engine::new(&config).or_else(|_| {
        // Code without bounds checks needs 258 GiB of addresses, which not every system grants.
        config
            .memory_reservation(memory::SIZE_MAX as u64)
            .memory_guard_size(64 << 10)
            .memory_may_move(false);
        Engine::new(&config)
    })
}

#[expect(unsafe_code, reason = "wasmtime cannot verify machine code")]
fn map_compiled(engine: &Engine, path: &Path) -> wasmtime::Result<Component> {
    checksum::verify(fs::File::open(path)?)?;

    // SAFETY: the file is the output of `compile` on this machine, never a peer's. The node puts it
    // in place by renaming, and replicas cannot write to it.
    unsafe { Component::deserialize_file(engine, path) }
}

/// Links all of WASI 0.2 and of `wit/host.wit`, also for an application without a store, because
/// toolchains import interfaces that a guest never calls.
pub fn link(component: &Component) -> wasmtime::Result<ProxyPre<InstanceState>> {
    let mut linker = Linker::new(component.engine());
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    wasmtime_wasi_http::p2::add_only_http_to_linker_async(&mut linker)?;
    imports::add_to_linker(&mut linker, component, InstanceState::imports)?;

    let instance = linker.instantiate_pre(component);
    let instance = instance.context(
        "a component may import only WASI 0.2 and the interfaces \
         that docs/guides/components.md lists",
    )?;
    ProxyPre::new(instance).context("the component must export wasi:http/incoming-handler@0.2")
}
