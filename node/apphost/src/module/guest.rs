//! The WebAssembly guest: compilation, imports and resource limits.
//!
//! A program exports its `memory` and a function `run`, which is called once. It may import these
//! functions from the module `opus`:
//!
//! - `hear(to, room, wait_ms) -> length`: receives the next frame or request, and copies at most
//!   `room` bytes to `to`. Returns -1 after `wait_ms` (negative: no timeout), and -2 when the
//!   program should exit.
//! - `from() -> client`: the sender of the last message: 0 for a member, else a client's number.
//! - `say(client, at, length) -> 0`: sends a frame to all members (client 0), or a reply to a
//!   client. Returns -1 on failure.
//! - `load(to, room) -> length`: reads the stored state.
//! - `store(at, length) -> 0`: replaces the stored state. Returns -1 on failure.
//! - `log(at, length)`: writes a line to the log.

use std::time::Duration;

use bytes::Bytes;
use wasmtime::{
    Caller, Config, Engine, Extern, Linker, Memory, Module, ResourceLimiter, Store, UpdateDeadline,
    bail, format_err,
};

use super::world::{Input, World};
use crate::{
    engine::{TABLE_MAX, start_ticker},
    sys::cpu_time,
};

/// Maximum CPU time between two host calls.
const CPU_TIME_MAX: Duration = Duration::from_secs(1);

/// Interval at which the CPU time is checked.
const TICK: Duration = Duration::from_millis(50);

/// Maximum number of tables.
const TABLES_MAX: usize = 4;

/// A compiled program.
#[derive(Debug)]
pub(super) struct Program(Module);

impl Program {
    /// Compiles a module. Errors: it is invalid, or imports from another module than `opus`.
    pub(super) fn compile(wasm: &[u8]) -> wasmtime::Result<Self> {
        let mut config = Config::new();
        config.epoch_interruption(true);
        // Copy-on-write images need anonymous files, which the process sandbox forbids.
        config.memory_init_cow(false);
        config.wasm_multi_memory(false);
        let engine = Engine::new(&config)?;
        let module = Module::new(&engine, wasm)?;
        if let Some(other) = module.imports().find(|import| import.module() != "opus") {
            let (module, name) = (other.module(), other.name());
            bail!("the program imports {module}.{name}, but only the module \"opus\" is available");
        }
        Ok(Self(module))
    }

    /// Runs the program until it returns. Errors: it trapped, or exceeded its CPU time.
    pub(super) fn run(&self, world: impl World) -> wasmtime::Result<()> {
        let engine = self.0.engine();
        let mut store = Store::new(engine, Guest::new(world));
        store.limiter(|guest| guest);
        store.epoch_deadline_callback(|context| {
            if cpu_time().saturating_sub(context.data().last_call) > CPU_TIME_MAX {
                bail!("it used {CPU_TIME_MAX:?} of CPU time without a host call");
            }
            Ok(UpdateDeadline::Continue(1))
        });
        store.set_epoch_deadline(1);
        start_ticker(engine, TICK);
        let instance = linker(engine)?.instantiate(&mut store, &self.0)?;
        let run = instance.get_typed_func::<(), ()>(&mut store, "run");
        let run = run.map_err(|_| format_err!("the program exports no function `run`"))?;
        run.call(&mut store, ())
    }
}

/// Host state of a running program.
struct Guest<W> {
    world: W,
    /// Sender of the last message.
    from: i64,
    /// CPU time at the last host call.
    last_call: Duration,
    /// Whether a refused memory growth has been logged.
    limit_logged: bool,
}

impl<W: World> Guest<W> {
    fn new(world: W) -> Self {
        Self {
            world,
            from: 0,
            last_call: cpu_time(),
            limit_logged: false,
        }
    }
}

impl<W: World> ResourceLimiter for Guest<W> {
    fn memory_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let limit = self.world.memory();
        if desired > limit && !std::mem::replace(&mut self.limit_logged, true) {
            let line = format!(
                "opus: the program requested {desired} bytes, but its limit is {limit} bytes of \
                 memory"
            );
            self.world.log(&line);
        }
        Ok(desired <= limit)
    }

    fn table_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        Ok(desired <= TABLE_MAX)
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }
}

fn linker<W: World>(engine: &Engine) -> wasmtime::Result<Linker<Guest<W>>> {
    let mut linker = Linker::new(engine);
    linker.func_wrap("opus", "hear", hear)?;
    linker.func_wrap("opus", "from", |call: Caller<'_, Guest<W>>| {
        call.data().from
    })?;
    linker.func_wrap("opus", "say", say)?;
    linker.func_wrap("opus", "load", load)?;
    linker.func_wrap("opus", "store", store)?;
    linker.func_wrap("opus", "log", log)?;
    Ok(linker)
}

/// Return codes of host calls other than a length.
const REJECTED: i32 = -1;
const TIMED_OUT: i32 = -1;
const END: i32 = -2;

fn hear<W: World>(
    mut call: Caller<'_, Guest<W>>,
    to: u32,
    room: u32,
    wait_ms: i32,
) -> wasmtime::Result<i32> {
    let wait = u64::try_from(wait_ms).ok().map(Duration::from_millis);
    let input = call.data_mut().world.receive(wait);
    let (from, data) = match input {
        Input::Frame(data) => (0, data),
        Input::Request(client, data) => (client, data),
        Input::Timeout => return Ok(finish_call(&mut call, TIMED_OUT)),
        Input::End => return Ok(finish_call(&mut call, END)),
    };
    call.data_mut().from = from;
    write(&mut call, to, room, &data)
}

fn say<W: World>(
    mut call: Caller<'_, Guest<W>>,
    client: i64,
    at: u32,
    length: u32,
) -> wasmtime::Result<i32> {
    let data = read(&mut call, at, length)?;
    let world = &mut call.data_mut().world;
    let taken = if client == 0 {
        world.send(data)
    } else {
        world.answer(client, data)
    };
    Ok(finish_call(&mut call, if taken { 0 } else { REJECTED }))
}

fn load<W: World>(mut call: Caller<'_, Guest<W>>, to: u32, room: u32) -> wasmtime::Result<i32> {
    let state = call.data_mut().world.load();
    write(&mut call, to, room, &state)
}

fn store<W: World>(mut call: Caller<'_, Guest<W>>, at: u32, length: u32) -> wasmtime::Result<i32> {
    let state = read(&mut call, at, length)?;
    let taken = call.data_mut().world.store(&state);
    Ok(finish_call(&mut call, if taken { 0 } else { REJECTED }))
}

fn log<W: World>(mut call: Caller<'_, Guest<W>>, at: u32, length: u32) -> wasmtime::Result<()> {
    let line = read(&mut call, at, length)?;
    call.data_mut().world.log(&String::from_utf8_lossy(&line));
    finish_call(&mut call, 0);
    Ok(())
}

/// Restarts the CPU budget at the end of a host call, and returns `answer`.
fn finish_call<W>(call: &mut Caller<'_, Guest<W>>, answer: i32) -> i32 {
    call.data_mut().last_call = cpu_time();
    answer
}

/// Copies at most `room` bytes of `data` to guest memory. Returns the full length of `data`.
fn write<W>(
    call: &mut Caller<'_, Guest<W>>,
    to: u32,
    room: u32,
    data: &[u8],
) -> wasmtime::Result<i32> {
    let fits = &data[..data.len().min(room as usize)];
    memory(call)?.write(&mut *call, to as usize, fits)?;
    let length = i32::try_from(data.len())?;
    Ok(finish_call(call, length))
}

fn read<W>(call: &mut Caller<'_, Guest<W>>, at: u32, length: u32) -> wasmtime::Result<Bytes> {
    let memory = memory(call)?;
    let bytes = memory.data(&*call).get(at as usize..);
    let bytes = bytes.and_then(|bytes| bytes.get(..length as usize));
    let bytes = bytes.ok_or_else(|| format_err!("{length} bytes at {at} are out of bounds"))?;
    Ok(Bytes::copy_from_slice(bytes))
}

fn memory<W>(call: &mut Caller<'_, Guest<W>>) -> wasmtime::Result<Memory> {
    call.get_export("memory")
        .and_then(Extern::into_memory)
        .ok_or_else(|| format_err!("the program does not export its `memory`"))
}

#[cfg(test)]
mod tests;
