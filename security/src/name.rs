//! The rule for the names of users and roles. Client certificates follow it too, and their file names contain the user.

/// Maximum length of a name, as in PostgreSQL. It also fits into the common name of a certificate.
pub const NAME_BYTES_MAX: usize = 63;

/// Verifies that `name` is a well-formed name of a user or role.
///
/// # Errors
/// Returns a message that states the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-.".contains(c);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) && !name.starts_with(['-', '.']) {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid name: use 1 to {NAME_BYTES_MAX} lower-case letters, digits, '_', '-' and '.', and do \
         not start with '-' or '.'"
    ))
}
