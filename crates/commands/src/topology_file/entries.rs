//! Converts a tree to the desired stamps, hubs, scopes and routes.

use std::collections::BTreeMap;
use std::rc::Rc;

use berth_client::v1;
use berth_core::secret::{looks_secret, redact};
use berth_core::{HubName, SECRET_PROBLEM, Topology};

use super::tree::{Kind, Node, Parsed, Problem, Value, problem};
use super::{Conditional, Desired};
use crate::parse;

/// Above this, a float does not hold every whole number.
const WHOLE_FLOAT_MAX: f64 = 9e15;

/// A value and the key under which it stands.
#[derive(Clone, Copy)]
struct Field<'a> {
    key: &'a str,
    node: &'a Node,
}

/// A table that has only known keys.
struct Fields<'a>(&'a Node);

/// Adds the objects of one document.
pub(super) fn add(
    root: &Node,
    ((topology, routing), conditional): &mut (Desired, Conditional),
) -> Parsed<()> {
    match root.value {
        Value::Null => return Ok(()),
        Value::Table(_) => {}
        Value::List(_) => {
            return Err(problem(root.line, "expected stamps, hubs, scopes or routes, not an array"));
        }
        Value::Scalar(..) => {
            return Err(problem(root.line, "expected stamps, hubs, scopes or routes, not plain text"));
        }
    }
    let file = Field { key: "", node: root }.fields(&["stamps", "hubs", "scopes", "routes"])?;
    for entry in file.objects("stamps", topology.stamps.len(), Topology::STAMPS_MAX)? {
        topology.stamps.push(stamp(entry, conditional)?);
    }
    for entry in file.objects("hubs", topology.hubs.len(), Topology::HUBS_MAX)? {
        topology.hubs.push(hub(entry, routing)?);
    }
    for entry in file.objects("scopes", topology.scopes.len(), Topology::SCOPES_MAX)? {
        topology.scopes.push(scope(entry, conditional)?);
    }
    for entry in file.objects("routes", topology.routes.len(), Topology::ROUTES_MAX)? {
        let route = entry.fields(&["key", "stamp"])?;
        let (key, stamp) = (route.required("key")?.text()?, route.required("stamp")?.text()?);
        topology.routes.push(v1::Route { key, stamp, revision: 0 });
    }
    Ok(())
}

fn stamp(entry: Field<'_>, conditional: &mut Conditional) -> Parsed<v1::DesiredStamp> {
    let stamp =
        entry.fields(&["name", "state", "labels", "capacity", "app_endpoint", "cost", "initial_labels"])?;
    if let Some(labels) = stamp.optional("initial_labels", labels)? {
        conditional.initial_labels.insert(stamp.required("name")?.text()?, labels);
    }
    Ok(v1::DesiredStamp {
        name: stamp.required("name")?.text()?,
        state: stamp.optional("state", |state| state.parse(parse::accept_state))?.map(i32::from),
        labels: stamp.optional("labels", labels)?,
        capacity: stamp.optional("capacity", capacity)?,
        app_endpoint: stamp.optional("app_endpoint", Field::text)?,
        cost: stamp.optional("cost", cost)?,
    })
}

fn hub(entry: Field<'_>, routing: &mut BTreeMap<String, v1::Routing>) -> Parsed<v1::DesiredHub> {
    let hub = entry.fields(&["name", "stamp", "state", "capacity", "tier", "units", "routing"])?;
    let name = hub.required("name")?.text()?;
    // An empty value could mean to keep the endpoints or to remove them.
    if let Some(node) = hub.0.get("routing") {
        routing.insert(name.clone(), endpoints(Field { key: "routing", node })?);
    }
    Ok(v1::DesiredHub {
        name,
        stamp: hub.optional("stamp", Field::text)?,
        state: hub.optional("state", |state| state.parse(parse::accept_state))?.map(i32::from),
        capacity: hub.optional("capacity", capacity)?,
        tier: hub.optional("tier", |tier| tier.parse(parse::tier))?.map(i32::from),
        units: hub.optional("units", Field::count)?,
    })
}

fn scope(entry: Field<'_>, conditional: &mut Conditional) -> Parsed<v1::DesiredScope> {
    let known =
        ["name", "service_host", "credential_ref", "linked_hubs", "budget_percent", "repair", "read_through"];
    let scope = entry
        .fields(&[&known[..], &["initial_credential_ref", "linked_if_present", "keep_links"]].concat())?;
    if scope.optional("keep_links", Field::flag)? == Some(true) {
        conditional.keep_links.insert(scope.required("name")?.text()?);
    }
    if let Some(reference) = scope.optional("initial_credential_ref", Field::text)? {
        conditional.initial_credentials.insert(scope.required("name")?.text()?.to_lowercase(), reference);
    }
    if let Some(hubs) = scope.optional("linked_if_present", Field::items)? {
        scope.required("linked_hubs")?;
        let hubs = hubs.map(|hub| hub.parse(|name| HubName::parse(name).map_err(|error| error.to_string())));
        conditional.linked_if_present.insert(scope.required("name")?.text()?, hubs.collect::<Parsed<_>>()?);
    }
    let linked_hubs = scope.optional("linked_hubs", |hubs| hubs.items()?.map(Field::text).collect())?;
    Ok(v1::DesiredScope {
        name: scope.required("name")?.text()?,
        service_host: scope.optional("service_host", Field::text)?,
        credential_ref: scope.optional("credential_ref", Field::text)?,
        linked_hubs: linked_hubs.map(|hubs| v1::DesiredLinkedHubs { hubs }),
        budget_percent: scope.optional("budget_percent", Field::count)?,
        repair: scope.optional("repair", |repair| repair.parse(parse::repair))?.map(i32::from),
        read_through: scope.optional("read_through", Field::flag)?,
    })
}

fn labels(field: Field<'_>) -> Parsed<v1::DesiredLabels> {
    let label =
        |(key, node): &(Rc<str>, Node)| match &node.value {
            // A float would turn `1.10` into `1.1`.
            Value::Scalar(kind, text) if *kind != Kind::Float => Ok((key.to_string(), text.to_string())),
            _ => Err(Field { key, node }
                .expected("a string, an integer or a boolean as a label; put it in quotes")),
        };
    Ok(v1::DesiredLabels { labels: field.entries()?.iter().map(label).collect::<Parsed<_>>()? })
}

fn capacity(field: Field<'_>) -> Parsed<v1::DesiredCapacity> {
    let limit = |field: Field<'_>| {
        let limit = field.parse_number(|text| parse::limit(&whole_number(text)?))?;
        Ok(v1::DesiredLimit { devices: limit.0 })
    };
    let capacity = field.fields(&["soft", "hard"])?;
    Ok(v1::DesiredCapacity {
        soft: capacity.optional("soft", limit)?,
        hard: capacity.optional("hard", limit)?,
    })
}

/// All three fields are required, because a cost is replaced as a whole.
fn cost(field: Field<'_>) -> Parsed<v1::Cost> {
    let cost = field.fields(&["currency", "fixed_per_month", "per_device_month"])?;
    let micros = |text: &str| {
        // `to_string` removes an exponent, and gives the shortest decimal that round-trips.
        let decimal = || parse::micros(&text.parse::<f64>().ok()?.to_string()).ok();
        parse::micros(text).or_else(|error| decimal().ok_or(error))
    };
    Ok(v1::Cost {
        currency: cost.required("currency")?.text()?,
        fixed_micros_per_month: cost.required("fixed_per_month")?.parse_number(micros)?,
        device_micros_per_month: cost.required("per_device_month")?.parse_number(micros)?,
    })
}

/// Validates the endpoints here, so that a key is never sent to a node.
fn endpoints(field: Field<'_>) -> Parsed<v1::Routing> {
    let invalid =
        |_| problem(field.node.line, "routing must map names to URLs; use {} to remove all endpoints");
    let endpoint = |(key, node): &(Rc<str>, Node)| Ok((key.to_string(), Field { key, node }.text()?));
    let endpoints =
        field.entries().and_then(|entries| entries.iter().map(endpoint).collect()).map_err(invalid)?;
    berth_core::check_routing(&endpoints).map_err(|error| problem(field.node.line, error.to_string()))?;
    Ok(v1::Routing { endpoints })
}

/// Removes the fraction or exponent with which programs write whole numbers, as in `9000.0` and `1e+06`.
fn whole_number(text: &str) -> Result<String, String> {
    if text.ends_with(".000") && text.len() <= "999.000".len() {
        return Err(format!("`{text}` is ambiguous; write the number without a decimal point or separators"));
    }
    let hexadecimal = text.strip_prefix("0x").and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let float = text.parse::<f64>().ok().filter(|number| number.fract() == 0.0 && *number < WHOLE_FLOAT_MAX);
    let number = hexadecimal.map(|number| number.to_string()).or(float.map(|number| number.to_string()));
    Ok(number.unwrap_or_else(|| text.to_owned()))
}

impl<'a> Field<'a> {
    /// Quotes no value, because it could be a secret.
    fn expected(self, expected: &str) -> Problem {
        let found = match self.node.value {
            Value::Null => "has no value",
            Value::Scalar(Kind::Text | Kind::Plain, _) => "has text",
            Value::Scalar(Kind::Integer | Kind::Float, _) => "has a number",
            Value::Scalar(Kind::Boolean, _) => "has a boolean",
            Value::List(_) => "has a list",
            Value::Table(_) => "has a table",
        };
        problem(self.node.line, format!("`{:.64}` {found}; expected {expected}", redact(self.key)))
    }

    fn entries(self) -> Parsed<&'a [(Rc<str>, Node)]> {
        match &self.node.value {
            Value::Table(entries) => Ok(entries),
            _ => Err(self.expected("a table of keys and values")),
        }
    }

    fn fields(self, known: &[&str]) -> Parsed<Fields<'a>> {
        match self.entries()?.iter().find(|(key, _)| !known.contains(&&**key)) {
            None => Ok(Fields(self.node)),
            Some((key, node)) => {
                let (key, known) = (redact(key), known.join("`, `"));
                Err(problem(node.line, format!("unknown field `{key:.64}`, expected one of `{known}`")))
            }
        }
    }

    fn items(self) -> Parsed<impl ExactSizeIterator<Item = Self>> {
        match &self.node.value {
            Value::List(items) => Ok(items.iter().map(move |node| Self { node, ..self })),
            _ => Err(self.expected("a list")),
        }
    }

    fn text(self) -> Parsed<String> {
        match &self.node.value {
            Value::Scalar(Kind::Text | Kind::Plain, text) => Ok(text.to_string()),
            Value::Scalar(..) => Err(self.expected("text; put it in quotes")),
            _ => Err(self.expected("text")),
        }
    }

    fn flag(self) -> Parsed<bool> {
        match &self.node.value {
            Value::Scalar(_, text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Value::Scalar(_, text) if text.eq_ignore_ascii_case("false") => Ok(false),
            _ => Err(self.expected("true or false")),
        }
    }

    fn count(self) -> Parsed<u32> {
        let invalid = |text: &str| format!("`{text}` is not a whole number that `{}` allows", self.key);
        self.parse_number(|text| whole_number(text)?.parse().map_err(|_| invalid(text)))
    }

    fn parse<T>(self, parse: fn(&str) -> Result<T, String>) -> Parsed<T> {
        let text = self.text()?;
        parse(&text).map_err(|message| self.invalid(&text, message))
    }

    fn parse_number<T>(self, parse: impl Fn(&str) -> Result<T, String>) -> Parsed<T> {
        let Value::Scalar(_, text) = &self.node.value else { return Err(self.expected("a number")) };
        parse(text).map_err(|message| self.invalid(text, message))
    }

    /// `message` may quote `text`.
    fn invalid(self, text: &str, message: String) -> Problem {
        problem(
            self.node.line,
            if looks_secret(text) { format!("`{}` {SECRET_PROBLEM}", self.key) } else { message },
        )
    }
}

impl<'a> Fields<'a> {
    fn required(&self, key: &'a str) -> Parsed<Field<'a>> {
        let node = self.0.get(key).ok_or_else(|| problem(self.0.line, format!("missing field `{key}`")))?;
        Ok(Field { key, node })
    }

    /// A null counts as omitted.
    fn optional<T>(&self, key: &'a str, read: fn(Field<'a>) -> Parsed<T>) -> Parsed<Option<T>> {
        let node = self.0.get(key).filter(|node| !matches!(node.value, Value::Null));
        node.map(|node| read(Field { key, node })).transpose()
    }

    /// Lists the entries of one kind. `earlier` counts those of previous documents.
    fn objects(&self, key: &'a str, earlier: usize, max: usize) -> Parsed<Vec<Field<'a>>> {
        let entries: Vec<_> = self.optional(key, |list| Ok(list.items()?.collect()))?.unwrap_or_default();
        match entries.get(max - earlier) {
            None => Ok(entries),
            Some(extra) => {
                Err(problem(extra.node.line, format!("the file has more than the limit of {max} {key}")))
            }
        }
    }
}
