//! Formats the values in a suggested command, so that a POSIX shell and the command read them back unchanged.

use std::fmt::Write;

use crate::terminal::is_control;

/// Formats a flag with its value. A value that looks like a flag follows `=`.
pub fn option(flag: &str, value: &str) -> String {
    format!("{flag}{}{}", if looks_like_flag(value) { '=' } else { ' ' }, quote(value))
}

/// Formats a positional argument. No flag may follow it in the command.
pub fn operand(value: &str) -> String {
    operands(&[value])
}

/// Formats positional arguments, after `--` if one looks like a flag. No flag may follow them in the command.
pub fn operands(values: &[&str]) -> String {
    let separator = values.iter().any(|value| looks_like_flag(value)).then(|| "--".to_owned());
    Vec::from_iter(separator.into_iter().chain(values.iter().map(|value| quote(value)))).join(" ")
}

fn looks_like_flag(value: &str) -> bool {
    value.starts_with('-') && value != "-"
}

fn quote(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-:/=%@,+".contains(c)) {
        return word.to_owned();
    }
    let mut quoted = String::from('\'');
    for character in word.chars() {
        match character {
            '\'' => quoted.push_str(r"'\''"),
            // Command substitution would drop a line feed. This form needs POSIX.1-2024.
            '\n' => quoted.push_str(r"'$'\n''"),
            // The output layer would escape the character itself, and so change the value.
            _ if is_control(character) => {
                quoted.push_str("'\"$(printf '");
                for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                    // Writing to a string cannot fail.
                    let _ = write!(quoted, "\\{byte:03o}");
                }
                quoted.push_str("')\"'");
            }
            _ => quoted.push(character),
        }
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::escape;

    #[test]
    fn values_that_look_like_flags_are_separated() {
        assert_eq!(option("--to", "h-1.example"), "--to h-1.example");
        assert_eq!(option("--to", "-s"), "--to=-s");
        assert_eq!(option("--ids-file", "-"), "--ids-file -");
        assert_eq!(operand("a b"), "'a b'");
        assert_eq!(operands(&["a", "--b"]), "-- a --b");
    }

    #[cfg(unix)]
    #[test]
    fn shell_reads_printed_words_back() {
        let characters = ('\u{1}'..='\u{a0}').chain(['\u{202e}', 'é']).filter(|c| *c != '\n');
        let mut words = Vec::from_iter(characters.flat_map(|c| [format!("{c}"), format!("a{c}{c}b")]));
        words.extend(["", "$(echo x)", "~/x", "{a,b}"].map(str::to_owned));
        let quoted = Vec::from_iter(words.iter().map(|word| quote(word))).join(" ");
        let script = format!(r"printf '%s\n' {}", escape(&quoted));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), words.join("\n") + "\n");
    }
}
