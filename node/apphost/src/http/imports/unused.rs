//! Links components that import all of Spin's interfaces, as its SDK for Python makes them do.
//!
//! Such imports say nothing about use, so those that Opus lacks fail only when they are called. A
//! component that imports just some of them does need them, and is refused when it is compiled.

use wasmtime::{
    Result, bail,
    component::{Component, Linker, ResourceType, types::ComponentItem},
};

/// No program uses all of these.
const SIGNS: [&str; 5] = ["llm", "mysql", "postgres", "redis", "sqlite"];

const PROVIDED: [&str; 2] = [
    "fermyon:spin/key-value@2.0.0",
    "fermyon:spin/variables@2.0.0",
];

/// The type of all resources that no guest can obtain.
struct Missing;

pub(super) fn add_to_linker<T>(linker: &mut Linker<T>, component: &Component) -> Result<()> {
    let (engine, signature) = (component.engine(), component.component_type());
    let is_imported = |name| {
        let name = format!("fermyon:spin/{name}@2.0.0");
        signature.get_import(engine, &name).is_some()
    };
    if !SIGNS.into_iter().all(is_imported) {
        return Ok(());
    }

    for (interface, import) in signature.imports(engine) {
        let is_spin = interface.starts_with("fermyon:spin/") || interface.starts_with("spin:");
        let ComponentItem::ComponentInstance(items) = import.ty else {
            continue;
        };
        if !is_spin || PROVIDED.contains(&interface) {
            continue;
        }

        let mut instance = linker.instance(interface)?;
        for (name, item) in items.exports(engine) {
            if let ComponentItem::Resource(_) = item.ty {
                instance.resource(name, ResourceType::host::<Missing>(), |_, _| Ok(()))?;
            } else if let ComponentItem::ComponentFunc(_) = item.ty {
                let interface = interface.to_owned();
                instance.func_new(name, move |_, _, _, _| {
                    bail!("it called `{interface}`, but Opus has only Spin's store and variables")
                })?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wasmtime::{Engine, Store};

    use super::*;

    /// Instantiates a component that imports `names`, and calls the first as it starts.
    fn failure(names: &[&str]) -> String {
        let import = |name| {
            format!(
                r#"(import "fermyon:spin/{name}@2.0.0" (instance
                     (export "connection" (type (sub resource))) (export "run" (func))))"#
            )
        };
        let text = format!(
            r#"(component {}
                 (core func $run (canon lower (func 0 "run")))
                 (core module $main (import "" "run" (func)) (start 0))
                 (core instance $host (export "run" (func $run)))
                 (core instance (instantiate $main (with "" (instance $host)))))"#,
            names.iter().map(import).collect::<String>()
        );
        let engine = Engine::default();
        let component = Component::new(&engine, wat::parse_str(text).unwrap()).unwrap();

        let mut linker = Linker::new(&engine);
        add_to_linker(&mut linker, &component).unwrap();
        let instance = linker.instantiate(Store::new(&engine, ()), &component);
        format!("{:#}", instance.unwrap_err())
    }

    #[test]
    fn only_the_whole_world_links_and_then_fails_when_called() {
        assert!(failure(&SIGNS).contains("it called `fermyon:spin/llm@2.0.0`"));
        assert!(failure(&SIGNS[1..]).contains("not found in the linker"));
    }
}
