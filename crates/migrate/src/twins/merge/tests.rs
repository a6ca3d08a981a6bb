use std::time::Duration;

use proptest::prelude::*;
use serde_json::json;

use super::*;

const BEFORE_S: u64 = 1_000;
const SINCE: Timestamp = Timestamp(2_000_000);
const ARRIVAL_S: u64 = 3_000;
const LATER_S: u64 = 4_000;

/// A twin whose tags and desired properties get the same writes, as a hub applies and stamps them.
#[derive(Clone, Default)]
struct Twin {
    values: Object,
    metadata: Object,
    version: u64,
}

impl Twin {
    fn created(values: &Value, at_s: u64) -> Self {
        Self::default().written(values, at_s)
    }

    fn written(mut self, patch: &Value, at_s: u64) -> Self {
        self.version += 1;
        let time = berth_azure::Timestamp::from_unix(Duration::from_secs(at_s)).unwrap().to_string();
        apply(&mut self.values, patch.as_object().unwrap());
        stamp(&mut self.metadata, patch.as_object().unwrap(), &time, self.version);
        self
    }

    fn desired(&self) -> TwinValues {
        let mut desired = self.values.clone();
        desired.insert("$metadata".to_owned(), Value::Object(self.metadata.clone()));
        desired.insert("$version".to_owned(), self.version.into());
        TwinValues { desired, ..TwinValues::default() }
    }

    fn tags(&self) -> TwinValues {
        TwinValues { tags: self.values.clone(), ..TwinValues::default() }
    }
}

fn apply(values: &mut Object, patch: &Object) {
    for (name, value) in patch {
        match value {
            Value::Null => _ = values.remove(name),
            Value::Object(inner) => {
                let mut merged = values.get(name).and_then(Value::as_object).cloned().unwrap_or_default();
                apply(&mut merged, inner);
                values.insert(name.clone(), Value::Object(merged));
            }
            _ => _ = values.insert(name.clone(), value.clone()),
        }
    }
}

fn stamp(metadata: &mut Object, patch: &Object, time: &str, version: u64) {
    for (name, value) in patch {
        let mut entry =
            metadata.remove(name).and_then(|entry| entry.as_object().cloned()).unwrap_or_default();
        entry.insert("$lastUpdated".to_owned(), time.into());
        entry.insert("$lastUpdatedVersion".to_owned(), version.into());
        if let Value::Object(inner) = value {
            stamp(&mut entry, inner, time, version);
        }
        if !value.is_null() {
            metadata.insert(name.clone(), Value::Object(entry));
        }
    }
}

/// Returns the merged desired properties, and whether they have a conflict.
fn merge_desired(old: &Twin, current: &Twin, initial: Option<&Value>, is_partial: bool) -> (Value, bool) {
    let initial = initial.map(|values| Twin::created(values, 0).desired());
    let merge = Merge {
        old: &old.desired(),
        current: &current.desired(),
        initial: initial.as_ref(),
        since: SINCE,
        is_partial,
    };
    let Merged { patch, has_conflict } = merge.run();
    let mut values = current.values.clone();
    apply(&mut values, &patch.desired);
    (Value::Object(values), has_conflict)
}

/// Objects of two levels. Each leaf is one of `leaves`.
fn object(leaves: impl Strategy<Value = Value> + Clone) -> impl Strategy<Value = Value> {
    let inner = prop::collection::btree_map("[xy]", leaves.clone(), 1..3).prop_map(|map| json!(map));
    let scalars = prop::collection::btree_map("[a-c]", leaves, 0..3);
    let objects = prop::collection::btree_map("[o-p]", inner, 0..2);
    (scalars, objects).prop_map(|(mut scalars, objects)| {
        scalars.extend(objects);
        json!(scalars)
    })
}

fn values() -> impl Strategy<Value = Value> + Clone {
    prop_oneof![(0..3).prop_map(Value::from), Just(json!([1, {"a": null}]))]
}

fn leaves(value: &Value) -> Vec<(Vec<String>, Value)> {
    let Value::Object(object) = value else { return vec![(Vec::new(), value.clone())] };
    let prefixed = |(name, inner): (&String, _)| {
        Vec::from_iter(
            leaves(inner).into_iter().map(|(path, leaf)| ([vec![name.clone()], path].concat(), leaf)),
        )
    };
    object.iter().flat_map(prefixed).collect()
}

proptest! {
    #[test]
    fn desired_properties_become_the_old_ones_with_the_later_writes(
        old in object(values()),
        initial in object(values()),
        standby in prop::option::of(object(values())),
        writes in prop::collection::vec(object(values()), 0..3),
    ) {
        let old = Twin::created(&old, BEFORE_S);
        // A standby's copy has its initial keys, unless the device's old twin has lost them too.
        let mut current = match &standby {
            Some(copy) => Twin::created(&initial, BEFORE_S).written(copy, BEFORE_S),
            None => Twin::created(&initial, ARRIVAL_S),
        };
        let mut expected = old.clone();
        for write in &writes {
            current = current.written(write, LATER_S);
            expected = expected.written(write, LATER_S);
        }
        // Writes that cover the initial twin look like a save of the whole twin, which the next test has.
        let is_written = |path: &Vec<String>| writes.iter().flat_map(leaves).any(|(written, _)| written == *path);
        prop_assume!(initial == json!({}) || !leaves(&initial).iter().all(|(path, _)| is_written(path)));
        let (merged, has_conflict) = merge_desired(&old, &current, Some(&initial), false);
        prop_assert_eq!(leaves(&merged), leaves(&Value::Object(expected.values)));
        prop_assert!(!has_conflict);
    }

    #[test]
    fn save_of_the_whole_twin_chooses_no_initial_value(
        old in object(values()),
        initial in object(values()).prop_filter("one value is a conflict", |initial| leaves(initial).len() > 1),
        later in object((10..13).prop_map(Value::from)),
    ) {
        let old = Twin::created(&old, BEFORE_S);
        let current = Twin::created(&initial, ARRIVAL_S).written(&initial, LATER_S).written(&later, LATER_S);
        let (merged, has_conflict) = merge_desired(&old, &current, Some(&initial), false);
        prop_assert_eq!(leaves(&merged), leaves(&Value::Object(old.written(&later, LATER_S).values)));
        prop_assert!(!has_conflict);
    }

    #[test]
    fn tags_become_the_old_ones_with_the_later_writes(
        old in object(values()),
        initial in object(values()),
        // A tag that is set to its initial value leaves no trace.
        write in object((10..13).prop_map(Value::from)),
    ) {
        let (old, initial) = (Twin::created(&old, BEFORE_S), Twin::created(&initial, ARRIVAL_S));
        let mut current = initial.clone().written(&write, LATER_S);
        let merge = Merge { old: &old.tags(), current: &current.tags(), initial: Some(&initial.tags()), since: SINCE, is_partial: false };
        apply(&mut current.values, &merge.run().patch.tags);
        prop_assert_eq!(leaves(&json!(current.values)), leaves(&json!(old.written(&write, LATER_S).values)));
    }

    #[test]
    fn unknown_initial_twin_changes_no_value(old in object(values()), current in object(values())) {
        let (merged, has_conflict) = merge_desired(&Twin::created(&old, BEFORE_S), &Twin::created(&current, ARRIVAL_S), None, false);
        let kept = leaves(&merged);
        prop_assert!(leaves(&current).iter().all(|leaf| kept.contains(leaf)));
        prop_assert_eq!(has_conflict, !leaves(&old).iter().all(|leaf| kept.contains(leaf)));
    }

    #[test]
    fn equal_twins_need_no_patch(twin in object(values()), initial in object(values())) {
        let (old, current) = (Twin::created(&twin, BEFORE_S).desired(), Twin::created(&twin, ARRIVAL_S).desired());
        let initial = Twin::created(&initial, 0).desired();
        let merged = Merge { old: &old, current: &current, initial: Some(&initial), since: SINCE, is_partial: false }.run();
        prop_assert!(merged.patch.desired.is_empty());
    }
}

#[test]
fn deleted_initial_key_stays_deleted() {
    let initial = json!({"a": 1, "o": {"x": 1, "y": 1}});
    let old = Twin::created(&json!({"a": 2, "o": {"x": 2, "y": 2}}), BEFORE_S);
    let current = Twin::created(&initial, ARRIVAL_S).written(&json!({"a": null, "o": {"x": null}}), LATER_S);
    assert_eq!(merge_desired(&old, &current, Some(&initial), false).0, json!({"o": {"y": 2}}));
}

#[test]
fn key_that_the_enrollment_has_gained_is_restored() {
    let (old, current) = (Twin::created(&json!({"a": 2}), BEFORE_S), Twin::created(&json!({}), ARRIVAL_S));
    assert_eq!(merge_desired(&old, &current, Some(&json!({"a": 1})), false).0, json!({"a": 2}));
}

#[test]
fn later_write_at_the_old_hub_wins() {
    let old = Twin::created(&json!({"a": 1, "b": 1}), BEFORE_S).written(&json!({"a": 3}), LATER_S + 1);
    let current = Twin::created(&json!({}), ARRIVAL_S).written(&json!({"a": 2, "b": 2}), LATER_S);
    assert_eq!(merge_desired(&old, &current, Some(&json!({})), false).0, json!({"a": 3, "b": 2}));
}

#[test]
fn untouched_value_takes_the_old_type() {
    let initial = json!({"a": {"x": 1}, "b": 1, "c": {}});
    let old = json!({"a": 1, "b": {"x": 1}});
    let merged = merge_desired(
        &Twin::created(&old, BEFORE_S),
        &Twin::created(&initial, ARRIVAL_S),
        Some(&initial),
        false,
    );
    assert_eq!(merged.0, old);
}

#[test]
fn nudge_is_not_restored() {
    let old = Twin::created(&json!({"move": "migrations/17/5/1", "path": "migrations/17"}), BEFORE_S);
    let current = Twin::created(&json!({}), ARRIVAL_S);
    assert_eq!(merge_desired(&old, &current, Some(&json!({})), false).0, json!({"path": "migrations/17"}));
}

#[test]
fn partial_twin_brings_only_its_writes() {
    let initial = json!({"a": 0, "b": 0});
    let old = Twin::created(&initial, BEFORE_S).written(&json!({"b": 2, "d": 2}), BEFORE_S + 1);
    let current = Twin::created(&json!({"a": 1, "b": 1, "c": 1}), BEFORE_S - 1);
    assert_eq!(
        merge_desired(&old, &current, Some(&initial), true),
        (json!({"a": 1, "b": 2, "c": 1, "d": 2}), false)
    );
}

#[test]
fn saved_twin_with_an_unknown_initial_twin_is_a_conflict() {
    let (old, initial) = (Twin::created(&json!({"a": 2}), BEFORE_S), json!({"a": 1, "b": 1}));
    let current = Twin::created(&initial, ARRIVAL_S).written(&initial, LATER_S);
    assert_eq!(merge_desired(&old, &current, None, false), (initial, true));
}

#[test]
fn saved_partial_twin_brings_no_initial_value() {
    let initial = json!({"a": 0, "b": 0});
    let old = Twin::created(&initial, BEFORE_S).written(&json!({"a": 0, "b": 2}), BEFORE_S + 1);
    let current = Twin::created(&json!({"a": 1, "b": 1}), BEFORE_S - 1);
    assert_eq!(merge_desired(&old, &current, Some(&initial), true), (json!({"a": 1, "b": 2}), false));
}

#[test]
fn whole_save_may_spell_a_number_differently() {
    let (old, initial) = (json!({"a": 10, "b": [20]}), json!({"a": 300.0, "b": [1.0]}));
    let current = Twin::created(&initial, ARRIVAL_S).written(&json!({"a": 300, "b": [1]}), LATER_S);
    assert_eq!(merge_desired(&Twin::created(&old, BEFORE_S), &current, Some(&initial), false), (old, false));
}
