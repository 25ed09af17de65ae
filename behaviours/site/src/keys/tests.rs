//! Tests of key names, definitions and values against a real dicast machine.

use opus_core::{Contact, Input, Machine, Seed};
use opus_dicast::{Event, aggregate::Value};

use super::*;

const KEYS_MAX: usize = 4;
const NOW: Time = Time::from_secs(1);
const TEMPERATURE: KeySpec = KeySpec::new(Function::Mean, (-40.0, 60.0), 0.5);

/// A single-node tree and the keys of its programs.
struct Fixture {
    dicast: Dicast,
    programs: Programs,
    me: NodeId,
}

impl Fixture {
    fn new() -> Self {
        let me = NodeId::from_index(1);
        let rng = Seed::new(1).rng();
        let mut dicast = Dicast::new(opus_dicast::Config::default(), Contact::bare(me), 1, rng);
        let seeds = Vec::new();
        let start = Command::Start { id: 1, seeds };
        dicast.handle(Time::ZERO, Input::Command(start));
        let programs = Programs::new(me, KEYS_MAX);
        Self {
            dicast,
            programs,
            me,
        }
    }

    /// Applies a change as a driver would.
    fn apply(&mut self, change: KeyChange) {
        self.command(change.command(7));
        assert!(change.is_applied(NOW, self.me, &self.dicast), "{change:?}");
        self.programs.apply(change);
    }

    fn command(&mut self, command: Command) {
        self.dicast.handle(NOW, Input::Command(command));
    }

    /// Defines a key in dicast alone, as another node would.
    fn define_elsewhere(&mut self, key: KeyId, spec: KeySpec) {
        self.command(Command::Spec { id: 1, key, spec });
    }

    fn define(&mut self, name: &str, spec: KeySpec) -> Result<KeyId, Refusal> {
        let (key, change) = self.programs.define(name, spec, &self.dicast)?;
        if let Some(change) = change {
            self.apply(change);
        }
        Ok(key)
    }

    fn set(&mut self, conn: u64, name: &str, value: f64) -> Result<(), Refusal> {
        self.set_sample(conn, name, Sample::Number(value))
    }

    fn set_sample(&mut self, conn: u64, name: &str, sample: Sample) -> Result<(), Refusal> {
        let change = self
            .programs
            .set(&program(conn), name, sample, &self.dicast)?;
        self.apply(change);
        Ok(())
    }

    fn own(&self, name: &str) -> Option<f64> {
        let key = number_of(name).unwrap();
        let answer = self.dicast.view(NOW, key, Scope::Own)?;
        match answer.value {
            Value::Number(number) => Some(number),
            other @ (Value::Top(_) | Value::Quantiles(_)) => panic!("{other:?} is not a number"),
        }
    }
}

fn program(conn: u64) -> Program {
    let app = format!("program {conn}");
    Program { conn, app }
}

/// Finds another name with the same number as `name`.
fn twin_of(name: &str) -> String {
    let number = number_of(name).unwrap();
    let mut names = (0..).map(|n: u32| format!("twin-{n}"));
    names.find(|it| number_of(it) == Ok(number)).unwrap()
}

#[test]
fn key_numbers_are_stable() {
    assert_eq!(number_of("ticker.queue"), Ok(KeyId(33_847)));
    assert_eq!(number_of("a"), Ok(KeyId(12_513)));
    let numbers = (0..2_000).map(|n| number_of(&format!("key-{n}")).unwrap().0);
    assert!(numbers.min().unwrap() >= NUMBER_MIN);
}

#[test]
fn rejects_invalid_and_built_in_names() {
    let long = "a".repeat(NAME_MAX);
    for name in ["a", "my-app.queue_2", &long] {
        assert!(number_of(name).is_ok(), "{name}");
    }
    let longer = format!("{long}a");
    for name in [
        "", "7", "7up", "-a", "Load", "a b", "\u{e4}", "a/b", &longer,
    ] {
        let refused = number_of(name);
        assert!(matches!(refused, Err(NameError::Invalid(_))), "{name:?}");
    }
    for key in summary::KEYS {
        let name = key.name.to_owned();
        assert_eq!(number_of(key.name), Err(NameError::BuiltIn(name)));
    }
}

#[test]
fn function_names_round_trip() {
    for function_ in [
        Function::Count,
        Function::Sum,
        Function::Mean,
        Function::WeightedMean,
        Function::Variance,
        Function::Min,
        Function::Max,
        Function::TopK(16),
        Function::Quantiles,
        Function::Distinct,
    ] {
        assert_eq!(parse_function(&function_name(function_)), Some(function_));
    }
    assert_eq!(
        parse_function("weighted-mean"),
        Some(Function::WeightedMean)
    );
    assert_eq!(parse_function("top-3"), Some(Function::TopK(3)));
    for word in ["", "average", "top", "top 300", "Sum"] {
        assert_eq!(parse_function(word), None, "{word}");
    }
}

#[test]
fn only_holding_connection_changes_value() {
    let mut fixture = Fixture::new();
    let undefined = Refusal::Undefined("t".to_owned());
    assert_eq!(fixture.set(1, "t", 20.0), Err(undefined));
    fixture.define("t", TEMPERATURE).unwrap();
    fixture.set(1, "t", 20.0).unwrap();
    fixture.set(1, "t", 21.0).unwrap();
    assert_eq!(fixture.own("t"), Some(21.0));
    let held = Refusal::Held {
        name: "t".to_owned(),
        app: "program 1".to_owned(),
    };
    assert_eq!(fixture.set(2, "t", 5.0), Err(held));
    let none = Refusal::NoValue("t".to_owned());
    assert_eq!(fixture.programs.unset(2, "t"), Err(none));
    let change = fixture.programs.unset(1, "t").unwrap();
    fixture.apply(change);
    assert_eq!(fixture.own("t"), None);
    fixture.set(2, "t", 5.0).unwrap();
    assert_eq!(fixture.own("t"), Some(5.0));
}

#[test]
fn closed_connection_withdraws_values_but_keeps_definitions() {
    let mut fixture = Fixture::new();
    let first = fixture.define("first", TEMPERATURE).unwrap();
    let second = fixture.define("second", TEMPERATURE).unwrap();
    fixture.define("third", TEMPERATURE).unwrap();
    fixture.set(1, "first", 1.0).unwrap();
    fixture.set(1, "second", 2.0).unwrap();
    fixture.set(2, "third", 3.0).unwrap();
    let mut ended = fixture.programs.end(1);
    ended.sort_unstable();
    let mut both = [first, second];
    both.sort_unstable();
    assert_eq!(ended, both);
    assert_eq!(fixture.programs.end(1), []);
    assert_eq!(fixture.programs.name_of(first), Some("first"));
    let held = fixture.set(1, "third", 3.0);
    assert!(matches!(held, Err(Refusal::Held { .. })));
}

#[test]
fn rejects_values_outside_definition() {
    let mut fixture = Fixture::new();
    let weighted = KeySpec::new(Function::WeightedMean, (0.0, 1.0), 0.0);
    let count = KeySpec::new(Function::Count, (0.0, 1.0), 0.0);
    fixture.define("t", TEMPERATURE).unwrap();
    fixture.define("w", weighted).unwrap();
    fixture.define("n", count).unwrap();
    let refused = fixture.set(1, "t", 60.5).unwrap_err().to_string();
    let expected = "60.5 is not a valid value of t, which is the mean of -40 to 60, to within 0.5";
    assert_eq!(refused, expected);
    for (name, sample) in [
        ("t", Sample::Number(-41.0)),
        ("t", Sample::Number(f64::NAN)),
        ("t", Sample::Weighted(1.0, 0.5)),
        ("w", Sample::Weighted(1.0, 1.5)),
    ] {
        let refused = fixture.set_sample(1, name, sample.clone());
        assert!(matches!(refused, Err(Refusal::Value { .. })), "{sample:?}");
    }
    fixture.set(1, "t", 60.0).unwrap();
    fixture
        .set_sample(1, "w", Sample::Weighted(1.0, 0.5))
        .unwrap();
    fixture.set(1, "w", 0.25).unwrap();
    fixture.set(1, "n", 12.0).unwrap();
    assert_eq!(fixture.own("n"), Some(1.0));
}

#[test]
fn only_defining_node_redefines_unused_key() {
    let mut fixture = Fixture::new();
    let finer = KeySpec::new(Function::Mean, (-40.0, 60.0), 0.25);
    let key = fixture.define("t", TEMPERATURE).unwrap();
    let again = fixture.programs.define("t", TEMPERATURE, &fixture.dicast);
    assert_eq!(
        again,
        Ok((key, None)),
        "an identical definition needs no change"
    );
    fixture.define("t", finer).unwrap();
    assert_eq!(fixture.dicast.spec(key), Some(&finer));
    fixture.set(1, "t", 1.0).unwrap();
    let in_use = Refusal::InUse("t".to_owned());
    assert_eq!(fixture.define("t", TEMPERATURE), Err(in_use));
    fixture.define_elsewhere(number_of("foreign").unwrap(), TEMPERATURE);
    let refused = fixture.define("foreign", finer).unwrap_err().to_string();
    assert!(
        refused.starts_with("another key has this number: foreign is "),
        "{refused}"
    );
    assert!(fixture.define("foreign", TEMPERATURE).is_ok());
    assert_eq!(
        fixture.set(1, "foreign", 3.0),
        Ok(()),
        "any node may set a value"
    );
}

#[test]
fn overridden_definition_rejects_values() {
    let mut fixture = Fixture::new();
    let key = fixture.define("t", TEMPERATURE).unwrap();
    let spec = KeySpec::new(Function::Sum, (0.0, 1.0), 0.0);
    fixture.define_elsewhere(key, spec);
    let refused = fixture.set(1, "t", 0.5);
    assert!(
        matches!(refused, Err(Refusal::Differs { .. })),
        "{refused:?}"
    );
    fixture.define("t", spec).unwrap();
    assert_eq!(fixture.set(1, "t", 0.5), Ok(()), "the definitions agree");
}

#[test]
fn withdraws_value_when_function_changes() {
    let mut fixture = Fixture::new();
    let key = fixture.define("t", TEMPERATURE).unwrap();
    fixture.set(1, "t", 20.0).unwrap();
    let finer = KeySpec::new(Function::Mean, (-40.0, 60.0), 0.25);
    fixture.define_elsewhere(key, finer);
    assert_eq!(
        fixture.programs.reconcile(&fixture.dicast),
        [],
        "the value still fits the key"
    );
    let spec = KeySpec::new(Function::Sum, (-40.0, 60.0), 0.25);
    fixture.define_elsewhere(key, spec);
    let withdrawn = [(key, "t".to_owned())];
    assert_eq!(fixture.programs.reconcile(&fixture.dicast), withdrawn);
    assert_eq!(fixture.programs.reconcile(&fixture.dicast), []);
    let none = Refusal::NoValue("t".to_owned());
    assert_eq!(fixture.programs.unset(1, "t"), Err(none));
}

#[test]
fn rejects_colliding_name() {
    let mut fixture = Fixture::new();
    fixture.define("t", TEMPERATURE).unwrap();
    let twin = twin_of("t");
    let refused = fixture.define(&twin, TEMPERATURE).unwrap_err().to_string();
    assert!(
        refused.starts_with("another key has this number"),
        "{refused}"
    );
    assert!(matches!(
        fixture.set(1, &twin, 1.0),
        Err(Refusal::Number { .. })
    ));
}

#[test]
fn limits_keys_per_node() {
    let mut fixture = Fixture::new();
    for n in 1..KEYS_MAX {
        fixture.define(&format!("key-{n}"), TEMPERATURE).unwrap();
    }
    fixture.define_elsewhere(number_of("foreign").unwrap(), TEMPERATURE);
    fixture.set(1, "foreign", 1.0).unwrap();
    assert_eq!(
        fixture.define("more", TEMPERATURE),
        Err(Refusal::Full(KEYS_MAX))
    );
    let change = fixture.programs.unset(1, "foreign").unwrap();
    fixture.apply(change);
    fixture.define("more", TEMPERATURE).unwrap();
    let full = fixture.set(1, "foreign", 1.0);
    assert_eq!(full, Err(Refusal::Full(KEYS_MAX)));
}

#[test]
fn rejects_invalid_definition_with_reason() {
    let mut fixture = Fixture::new();
    let empty = KeySpec::new(Function::Sum, (1.0, 1.0), 0.0);
    let refused = fixture.define("t", empty).unwrap_err().to_string();
    assert!(
        refused.starts_with("invalid key definition: the range is empty"),
        "{refused}"
    );
    let distinct = KeySpec::new(Function::Distinct, (0.0, 1.0), 0.0);
    assert_eq!(fixture.define("t", distinct), Err(Refusal::Distinct));
}

#[test]
fn change_refused_by_dicast_is_not_applied() {
    let mut fixture = Fixture::new();
    for key in 1..opus_dicast::aggregate::KEYS_MAX {
        fixture.define_elsewhere(KeyId(u16::try_from(key).unwrap()), TEMPERATURE);
    }
    let (_, change) = fixture
        .programs
        .define("t", TEMPERATURE, &fixture.dicast)
        .unwrap();
    let change = change.unwrap();
    while fixture.dicast.poll_output().is_some() {}
    fixture.command(change.command(7));
    assert!(!change.is_applied(NOW, fixture.me, &fixture.dicast));
    let outputs = std::iter::from_fn(|| fixture.dicast.poll_output());
    let refused = Event::Refused {
        id: 7,
        reason: opus_dicast::Refusal::KeysFull,
    };
    let events = outputs.filter_map(|output| match output {
        opus_core::Output::Event(event) => Some(event),
        opus_core::Output::Send { .. }
        | opus_core::Output::Dial(_)
        | opus_core::Output::Release(_)
        | opus_core::Output::Penalise(..) => None,
    });
    assert_eq!(events.collect::<Vec<_>>(), [refused]);
}

#[test]
fn unused_key_expires_and_frees_capacity() {
    let mut fixture = Fixture::new();
    for n in 0..KEYS_MAX {
        fixture.define(&format!("key-{n}"), TEMPERATURE).unwrap();
    }
    let full = fixture.define("more", TEMPERATURE);
    assert_eq!(full, Err(Refusal::Full(KEYS_MAX)));
    fixture.set(1, "key-0", 1.0).unwrap();
    let until = NOW + opus_dicast::Config::default().key_unused * 2;
    while let Some(due) = fixture.dicast.poll_timeout().filter(|due| due.at < until) {
        fixture.dicast.handle_timeout(due.at);
        while fixture.dicast.poll_output().is_some() {}
    }
    assert_eq!(fixture.programs.reconcile(&fixture.dicast), []);
    let names = (0..KEYS_MAX).map(|n| number_of(&format!("key-{n}")).unwrap());
    let known: Vec<_> = names.map(|key| fixture.programs.name_of(key)).collect();
    assert_eq!(known, [Some("key-0"), None, None, None]);
    assert!(fixture.dicast.spec(number_of("key-0").unwrap()).is_some());
    let (_, change) = fixture
        .programs
        .define("key-1", TEMPERATURE, &fixture.dicast)
        .unwrap();
    fixture
        .dicast
        .handle(until, Input::Command(change.unwrap().command(7)));
    assert!(fixture.dicast.spec(number_of("key-1").unwrap()).is_some());
}
