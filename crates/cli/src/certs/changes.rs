//! Names the lifetimes that reissued certificates have not kept.

use std::path::Path;

use berth_auth::tls::CERTIFICATE_FILE;
use berth_commands::failure::Failure;
use berth_commands::screen::Screen;
use berth_core::counted;

use super::files::read_certificates;
use super::issue::{Subject, lifetime_days};

/// `subjects` have the lifetimes from before the change.
pub(super) fn warn(dir: &Path, subjects: &[Subject], screen: &mut Screen) -> Result<(), Failure> {
    for Subject { name, days, .. } in subjects {
        let certificates = read_certificates(&dir.join(name).join(CERTIFICATE_FILE))?;
        if let Some(new) = certificates.first().map(lifetime_days).filter(|new| new != days) {
            screen.print_diagnostic(&format!(
                "warning: the lifetime of certificate `{name}` changed from {} to {}; --days sets it for all \
                 certificates, up to the authority's expiry",
                counted((*days).into(), "day"),
                counted(new.into(), "day")
            ));
        }
    }
    Ok(())
}
