//! Merges an old twin into the one that its device has got since an evacuation. It is a pure function.
//!
//! What was written since the evacuation wins. A value is *untouched* if it is the initial twin's, or was stamped before
//! the evacuation, as on a standby. It then becomes as it was in the old twin.
//!
//! The portal, `az` and the SDKs save a whole twin, and a hub stamps each value as written. Such a save chooses no value
//! that it leaves at the initial twin's, or a device would keep its factory settings.

use berth_core::Timestamp;
use berth_reconcile::{TwinValues, timestamp};
use serde_json::{Map, Value};

type Object = Map<String, Value>;

pub struct Merge<'a> {
    pub old: &'a TwinValues,
    pub current: &'a TwinValues,
    /// `None` if Berth does not know which values DPS gave the device.
    pub initial: Option<&'a TwinValues>,
    /// The start of the evacuation.
    pub since: Timestamp,
    /// The old twin lacks values from before an earlier evacuation, which the current twin may have.
    pub is_partial: bool,
}

#[derive(Debug, Default)]
pub struct Merged {
    /// It has only what differs. `null` deletes a key.
    pub patch: TwinValues,
    /// The patch omits an old value that may be newer than the current one.
    pub has_conflict: bool,
}

/// A value of one twin, with its entry in `$metadata`. Tags have none.
#[derive(Clone, Copy, Default)]
struct Node<'a> {
    value: Option<&'a Value>,
    metadata: Option<&'a Value>,
}

/// The same key in the three twins.
#[derive(Clone, Copy)]
struct Key<'a> {
    old: Node<'a>,
    current: Node<'a>,
    initial: Option<&'a Value>,
    /// The current section has had no write since its creation. Tags have no version to show that.
    is_pristine: bool,
    old_save: Save,
    current_save: Save,
}

/// Whether an app has saved a whole section. Tags have no version to show that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Save {
    /// An initial value has had no write.
    Partial,
    /// Each of several initial values was written.
    Whole,
    /// No value shows whether a write was deliberate, because the initial twin has only one, or is unknown.
    Unclear,
}

impl Merge<'_> {
    pub fn run(&self) -> Merged {
        let mut has_conflict = false;
        let mut section = |values: fn(&TwinValues) -> &Object| {
            let [old, current] = [self.old, self.current].map(|twin| Value::Object(values(twin).clone()));
            let initial = self.initial.map(|twin| Value::Object(values(twin).clone()));
            let is_pristine = current.get("$version").and_then(Value::as_u64) == Some(1);
            let [old, current] = [&old, &current].map(Node::root);
            let initial = initial.as_ref();
            let old_save = old.save(initial, Timestamp::default());
            let current_save = current.save(initial, self.since);
            let key = Key { old, current, initial, is_pristine, old_save, current_save };
            self.object(key, &mut has_conflict)
        };
        let patch = TwinValues { tags: section(|twin| &twin.tags), desired: section(|twin| &twin.desired) };
        Merged { patch, has_conflict }
    }

    fn object(&self, key: Key<'_>, has_conflict: &mut bool) -> Object {
        let names =
            key.old.names().chain(key.current.names().filter(|name| key.old.child(name).value.is_none()));
        names.filter_map(|name| Some((name.clone(), self.change(key.child(name), has_conflict)?))).collect()
    }

    /// Returns the new value of a key, or `None` if it stays.
    fn change(&self, key: Key<'_>, has_conflict: &mut bool) -> Option<Value> {
        let (old, current) = (key.old.value, key.current.value);
        // A device acts once on each value of a nudge, so an old one would make it register again.
        if old == current || old.is_some_and(is_nudge) {
            return None;
        }
        // A partial twin says nothing about a key that it lacks, or that still has its initial value.
        if self.is_partial && (old.is_none() || key.old.keeps(key.initial, key.old_save)) {
            return None;
        }
        if self.is_partial && is_initial(old, key.initial) && key.old_save == Save::Unclear {
            *has_conflict = true;
            return None;
        }
        let Some(current) = current else {
            // An app has deleted a key of the initial twin, unless the enrollment has gained it since the device arrived.
            return old.filter(|_| key.initial.is_none() || key.is_pristine).cloned();
        };
        let is_old_object = old.is_some_and(Value::is_object);
        if !(current.is_object() && is_old_object) && self.is_untouched(key) {
            return Some(old.cloned().unwrap_or(Value::Null));
        }
        if current.is_object() {
            let patch = self.object(key, has_conflict);
            return (!patch.is_empty()).then_some(Value::Object(patch));
        }
        // The device has used its old hub again, and an app has written there later.
        if key.current.stamp().is_some() && key.old.stamp() > key.current.stamp() {
            return old.cloned();
        }
        let may_be_initial = match self.initial {
            None => !key.current.is_rewritten() || key.current_save == Save::Unclear,
            Some(_) => is_initial(Some(current), key.initial) && key.current_save == Save::Unclear,
        };
        *has_conflict |= old.is_some() && (may_be_initial || self.is_partial);
        None
    }

    /// Returns true if nothing in the current value was written since the evacuation.
    fn is_untouched(&self, key: Key<'_>) -> bool {
        if key.current.stamp().is_some_and(|stamp| stamp < self.since) {
            return true;
        }
        if key.current.names().next().is_some() {
            return key.current.names().all(|name| self.is_untouched(key.child(name)));
        }
        key.current.keeps(key.initial, key.current_save)
    }
}

/// Compares numbers by value, because an app in JavaScript saves `300.0` as `300`.
fn is_initial(value: Option<&Value>, initial: Option<&Value>) -> bool {
    match (value, initial) {
        (Some(Value::Number(a)), Some(Value::Number(b))) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        (Some(Value::Array(a)), Some(Value::Array(b))) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_initial(Some(a), Some(b)))
        }
        (Some(Value::Object(a)), Some(Value::Object(b))) => {
            a.len() == b.len() && a.iter().all(|(name, a)| is_initial(Some(a), b.get(name)))
        }
        _ => value == initial,
    }
}

impl<'a> Key<'a> {
    fn child(self, name: &str) -> Self {
        let initial = self.initial.and_then(|value| value.get(name));
        Self { old: self.old.child(name), current: self.current.child(name), initial, ..self }
    }
}

impl<'a> Node<'a> {
    fn root(section: &'a Value) -> Self {
        Self { value: Some(section), metadata: section.get("$metadata") }
    }

    fn child(self, name: &str) -> Self {
        let of = |value: Option<&'a Value>| value?.get(name);
        Self { value: of(self.value), metadata: of(self.metadata) }
    }

    fn names(self) -> impl Iterator<Item = &'a String> {
        self.value
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::keys)
            .filter(|name| !name.starts_with('$'))
    }

    fn stamp(self) -> Option<Timestamp> {
        timestamp(self.metadata?.get("$lastUpdated")?.as_str()?.parse().ok())
    }

    /// Returns the nodes of this twin at the paths of the values in `shape`.
    fn leaves(self, shape: Node<'_>) -> Vec<Self> {
        if !shape.value.is_some_and(Value::is_object) {
            return vec![self];
        }
        shape.names().flat_map(|name| self.child(name).leaves(shape.child(name))).collect()
    }

    /// Judges a section by its writes from `since` on. A standby's copy has earlier ones.
    fn save(self, initial: Option<&Value>, since: Timestamp) -> Save {
        let leaves = self.leaves(initial.map_or(self, Node::root));
        let is_written =
            |leaf: &Self| leaf.value.is_none() || (leaf.is_rewritten() && leaf.stamp() >= Some(since));
        match leaves.len() {
            _ if !leaves.iter().all(is_written) => Save::Partial,
            2.. if initial.is_some() => Save::Whole,
            _ => Save::Unclear,
        }
    }

    /// Returns true if the value is the initial one, and nobody has chosen it.
    fn keeps(self, initial: Option<&Value>, save: Save) -> bool {
        is_initial(self.value, initial) && (!self.is_rewritten() || save == Save::Whole)
    }

    /// A twin is created at version 1, so a later version shows a write, even of the same value.
    fn is_rewritten(self) -> bool {
        self.metadata.and_then(|metadata| metadata.get("$lastUpdatedVersion")?.as_u64()) > Some(1)
    }
}

/// Recognizes a value such as `migrations/17/5/1`. Its migration may be forgotten.
fn is_nudge(value: &Value) -> bool {
    let Some(numbers) = value.as_str().and_then(|text| text.strip_prefix("migrations/")) else {
        return false;
    };
    numbers.split('/').count() == 3 && numbers.split('/').all(|number| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests;
