//! Field-by-field parsing of JSON objects. Unknown fields are preserved for later responses.

use serde_json::{Map, Value};

pub(crate) type Object = Map<String, Value>;

/// Each getter removes its field. Null counts as absent, and a wrong type returns an error message.
pub(crate) struct FieldReader(Object);

impl FieldReader {
    pub(crate) fn new(object: Object) -> Self {
        Self(object)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name).filter(|value| !value.is_null())
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(type_error(name, "a string", &other)),
        }
    }

    pub(crate) fn object(&mut self, name: &str) -> Result<Option<Object>, String> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Object(object)) => Ok(Some(object)),
            Some(other) => Err(type_error(name, "an object", &other)),
        }
    }

    pub(crate) fn flag(&mut self, name: &str) -> Result<Option<bool>, String> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(flag)),
            Some(other) => Err(type_error(name, "true or false", &other)),
        }
    }

    pub(crate) fn array(&mut self, name: &str) -> Result<Option<Vec<Value>>, String> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Array(array)) => Ok(Some(array)),
            Some(other) => Err(type_error(name, "an array", &other)),
        }
    }

    /// Returns `true` if a non-null field with this name remains, ignoring case.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(key, value)| !value.is_null() && key.eq_ignore_ascii_case(name))
    }

    /// Preserves the unknown fields of the nested object `name`.
    pub(crate) fn put_back(&mut self, name: &str, rest: FieldReader) {
        if let Some(rest) = rest.rest() {
            self.0.insert(name.to_owned(), Value::Object(*rest));
        }
    }

    /// Returns the remaining non-null fields, if any.
    pub(crate) fn rest(mut self) -> Option<Box<Object>> {
        self.0.retain(|_, value| !value.is_null());
        (!self.0.is_empty()).then(|| Box::new(self.0))
    }
}

fn type_error(name: &str, expected: &str, actual: &Value) -> String {
    let actual = match actual {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    };
    format!("`{name}` must be {expected}, and is {actual}")
}

/// Merges `unknown_fields` into `known` recursively, without overwriting values.
pub(crate) fn merge_unknown(known: &mut Object, unknown_fields: Option<&Object>) {
    for (name, value) in unknown_fields.into_iter().flatten() {
        match (known.get_mut(name), value) {
            (None, value) => {
                known.insert(name.clone(), value.clone());
            }
            (Some(Value::Object(inner)), Value::Object(unknown_fields)) => {
                merge_unknown(inner, Some(unknown_fields))
            }
            (Some(_), _) => {}
        }
    }
}
