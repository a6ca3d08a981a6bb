//! Names the hosts and lifetimes that reissued certificates have not kept.

use std::path::Path;

use berth_auth::tls::CERTIFICATE_FILE;
use berth_commands::failure::Failure;
use berth_commands::replaced::SetKind;
use berth_commands::screen::Screen;
use berth_core::counted;

use super::files::{Certificate, read_certificates};
use super::issue::Subject;

const HOSTS: SetKind =
    SetKind { noun: "host", advice: "--host replaces all hosts, so repeat it for each one" };

/// Reads the certificate of each subject.
pub(super) fn read(dir: &Path, subjects: &[Subject]) -> Result<Vec<Certificate>, Failure> {
    let mut leaves = Vec::new();
    for subject in subjects {
        leaves.extend(read_certificates(&dir.join(&subject.name).join(CERTIFICATE_FILE))?.into_iter().next());
    }
    Ok(leaves)
}

pub(super) fn warn(before: &[Certificate], after: &[Certificate], screen: &mut Screen) {
    for (old, new) in before.iter().zip(after) {
        let owner = format!("certificate `{}`", old.subject);
        HOSTS.warn_dropped(&owner, &old.names, &new.names, false, screen);
        if lifetime_days(old) != lifetime_days(new) {
            screen.print_diagnostic(&format!(
                "warning: the lifetime of {owner} changed from {} to {}; --days sets it for all \
                 certificates, up to the authority's expiry",
                counted(lifetime_days(old), "day"),
                counted(lifetime_days(new), "day")
            ));
        }
    }
}

fn lifetime_days(certificate: &Certificate) -> u64 {
    (certificate.not_after - certificate.not_before).whole_days().unsigned_abs()
}
