//! Gives the conditions of routes and configurations a form that does not depend on their spelling.
//!
//! Only `AND`, `OR`, parentheses and the order in a comparison are interpreted. Anything else is an opaque term.

use std::collections::BTreeSet;

/// An expression that exceeds one of these limits counts as a single term.
const CASES_MAX: usize = 32;
const DEPTH_MAX: usize = 16;
/// String literals and JSON paths keep their case.
const CASE_SENSITIVE: [&str; 4] = ["'", "$body.", "tags.", "properties."];
/// Each comparison, with the one that means the same if the operands are swapped.
const COMPARISONS: [(&str, &str); 6] =
    [("<=", ">="), (">=", "<="), ("!=", "!="), ("<", ">"), (">", "<"), ("=", "=")];

/// The terms that are true for one message.
pub type Case = BTreeSet<String>;

/// Returns the disjunctive normal form: the condition holds if all terms of any one case hold.
pub fn cases(condition: &str) -> BTreeSet<Case> {
    let tokens = tokens(&condition.replace('"', "'").replace("<>", "!="));
    parse(&Vec::from_iter(tokens.iter().map(String::as_str)), 0)
}

fn tokens(text: &str) -> Vec<String> {
    let is_word = |c: char| c.is_alphanumeric() || "_$.".contains(c);
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '\'' => rest[1..].find('\'').map(|length| length + 2),
            _ if is_word(first) => rest.find(|c| !is_word(c)),
            '<' | '>' | '!' if rest[1..].starts_with('=') => Some(2),
            _ => Some(first.len_utf8()),
        };
        let (token, tail) = rest.split_at(end.unwrap_or(rest.len()));
        let keeps_case = CASE_SENSITIVE.iter().any(|start| token.starts_with(start));
        tokens.push(if keeps_case { token.to_owned() } else { token.to_lowercase() });
        rest = tail.trim_start();
    }
    tokens
}

fn parse(tokens: &[&str], depth: usize) -> BTreeSet<Case> {
    let opaque = || BTreeSet::from([Case::from([tokens.join(" ")])]);
    let alternatives = operands(tokens, "or");
    let factors = operands(tokens, "and");
    let cases = match tokens {
        _ if depth > DEPTH_MAX => opaque(),
        _ if alternatives.len() > 1 => alternatives.iter().flat_map(|part| parse(part, depth + 1)).collect(),
        _ if factors.len() > 1 => {
            let mut product = BTreeSet::from([Case::new()]);
            for factor in factors {
                let cases = parse(factor, depth + 1);
                product = product.iter().flat_map(|a| cases.iter().map(move |b| a | b)).collect();
                if product.len() > CASES_MAX {
                    break;
                }
            }
            product
        }
        [] | ["true"] => BTreeSet::from([Case::new()]),
        ["false"] => BTreeSet::new(),
        ["(", inner @ .., ")"] => parse(inner, depth + 1),
        _ => ordered_comparison(tokens).map_or_else(opaque, |term| BTreeSet::from([Case::from([term])])),
    };
    if cases.len() > CASES_MAX { opaque() } else { cases }
}

/// Writes a comparison with its operands in a fixed order, so that `1 < level` equals `level > 1`.
fn ordered_comparison(tokens: &[&str]) -> Option<String> {
    // `NOT` applies to the whole comparison.
    if tokens.contains(&"not") {
        return None;
    }
    COMPARISONS.iter().find_map(|(operator, swapped)| {
        let [left, right] = operands(tokens, operator)[..] else { return None };
        let left = left.join(" ");
        let right = right.join(" ");
        Some(format!("{left} {operator} {right}").min(format!("{right} {swapped} {left}")))
    })
}

/// Splits at each `operator` outside parentheses.
fn operands<'a>(tokens: &'a [&'a str], operator: &str) -> Vec<&'a [&'a str]> {
    let mut open = 0;
    let parts = tokens.split(|token| {
        match *token {
            "(" => open += 1,
            ")" => open -= 1,
            _ => {}
        }
        open == 0 && *token == operator
    });
    parts.collect()
}
