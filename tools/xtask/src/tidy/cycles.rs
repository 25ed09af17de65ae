//! Finds circular imports between the files of a protocol, or of a library of the node.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Rule, lex, structure::source_dir, tree::Tree};

const CYCLE: Rule = Rule {
    name: "import-cycle",
    why: "files that import each other can only be understood together",
    fix: "let the part return a value that the machine dispatches, or move the shared type down",
};

/// The directories whose crates are checked.
const CHECKED: [&str; 6] = [
    "node/api/",
    "node/cli/",
    "behaviours/",
    "node/config/",
    "node/transport/",
    "node/runtime/",
];

/// Length limit for a chain of re-exports. It ends the search in a tree that does not compile.
const REEXPORTS_MAX: usize = 8;

/// The path of a module from the root of its crate.
type ModulePath = Vec<String>;

/// The modules of one crate.
#[derive(Default)]
struct Modules<'a>(BTreeMap<ModulePath, Module<'a>>);

struct Module<'a> {
    file: &'a str,
    text: &'a str,
    paths: Vec<lex::Path>,
}

/// Reports each set of files that import each other once.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut crates: BTreeMap<&str, Modules<'_>> = BTreeMap::new();
    for (file, text) in tree.sources() {
        let is_checked = CHECKED.iter().any(|dir| file.starts_with(dir));
        let Some(dir) = source_dir(file).filter(|_| is_checked) else {
            continue;
        };
        let parts = file[dir.len() + 1..].trim_end_matches(".rs").split('/');
        let path = parts.filter(|part| *part != "lib").map(str::to_owned);
        let paths = lex::paths(text);
        let modules = crates.entry(dir).or_default();
        modules
            .0
            .insert(path.collect(), Module { file, text, paths });
    }
    let report = |files: Vec<&str>| Finding::new(files[0], 0, &CYCLE, files.join(", "));
    crates
        .values()
        .flat_map(Modules::cycles)
        .map(report)
        .collect()
}

impl<'a> Modules<'a> {
    fn cycles(&self) -> BTreeSet<Vec<&'a str>> {
        let modules = self.0.iter();
        let mut reachable: BTreeMap<_, _> = modules
            .map(|(path, module)| (module.file, self.imports(path)))
            .collect();
        // Warshall's transitive closure.
        for via in self.0.values().map(|module| module.file) {
            let onward = reachable[via].clone();
            for files in reachable.values_mut().filter(|files| files.contains(via)) {
                files.extend(&onward);
            }
        }
        let cycle_of = |(file, others): (&&str, &BTreeSet<&'a str>)| {
            let others = others.iter().copied();
            let cycle: Vec<_> = others.filter(|it| reachable[it].contains(file)).collect();
            (!cycle.is_empty()).then_some(cycle)
        };
        reachable.iter().filter_map(cycle_of).collect()
    }

    /// The other files whose items the module at `from` uses. A re-export is not a use, and
    /// neither is the scope of a visibility.
    fn imports(&self, from: &ModulePath) -> BTreeSet<&'a str> {
        let module = &self.0[from];
        let lines: Vec<&str> = module.text.lines().collect();
        let is_reexport = |path: &lex::Path| {
            let before = lines[..path.line].iter().rev();
            let mut starts = before.filter(|line| !line.starts_with([' ', '}']));
            starts.next().is_some_and(|line| line.starts_with("pub"))
        };
        let uses = module.paths.iter().filter(|path| {
            let is_qualified =
                path.parts.len() > 1 && ["crate", "super"].contains(&&*path.parts[0]);
            if path.imported {
                !is_reexport(path)
            } else {
                let scope = format!("pub(in {})", path.parts.join("::"));
                is_qualified && !lines[path.line - 1].contains(&scope)
            }
        });
        uses.filter_map(|path| self.definition(from, &path.parts, REEXPORTS_MAX))
            .filter(|file| *file != module.file)
            .collect()
    }

    /// The file that defines the item at `parts`, as named in `from`. `None` for other crates.
    fn definition(&self, from: &ModulePath, parts: &[String], depth: usize) -> Option<&'a str> {
        let mut at = from.clone();
        for (index, part) in parts.iter().enumerate() {
            match part.as_str() {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => {}
                _ => {
                    at.push(part.clone());
                    if self.0.contains_key(&at) {
                        continue;
                    }
                    at.pop();
                    let module = self.0.get(&at).filter(|_| index > 0)?;
                    let mut imports = module.paths.iter().filter(|path| path.imported);
                    return match imports.find(|path| path.parts.last() == Some(part)) {
                        Some(path) => self.definition(&at, &path.parts, depth.checked_sub(1)?),
                        None => Some(module.file),
                    };
                }
            }
        }
        self.0.get(&at).map(|module| module.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles(machine: &str, part: &str) -> Vec<String> {
        let tree = Tree::of(&[
            (
                "behaviours/a/src/lib.rs",
                "pub use crate::{\n    machine::Machine,\n};\n",
            ),
            ("behaviours/a/src/machine.rs", machine),
            ("behaviours/a/src/machine/part.rs", part),
        ]);
        check(&tree).into_iter().map(|it| it.what).collect()
    }

    #[test]
    fn reports_a_part_that_imports_its_machine() {
        for part in [
            "use super::Machine;",
            "use crate::Machine;",
            "fn f(machine: crate::machine::Machine) {}",
            "fn f() { super::start(); }",
        ] {
            let both = "behaviours/a/src/machine.rs, behaviours/a/src/machine/part.rs";
            assert_eq!(cycles("use self::part::Part;", part), [both], "{part}");
        }
    }

    #[test]
    fn ignores_reexports_scopes_tests_and_other_crates() {
        assert!(
            cycles(
                "use self::part::Part;",
                "pub(in crate::machine) struct Part;"
            )
            .is_empty()
        );
        assert!(cycles("pub use self::part::Part;", "use super::Machine;").is_empty());
        let part = "use std::machine;\n#[cfg(test)]\nmod tests {\n    use crate::Machine;\n}\n";
        assert!(cycles("use self::part::Part;", part).is_empty());
    }
}
