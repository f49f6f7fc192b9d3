//! Resolves values that are a count or a percentage, such as `maxUnavailable: 25%`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The count, or the percentage of `of`, rounded up or down.
pub(crate) fn int_or_percent(value: &IntOrString, of: i32, up: bool) -> i32 {
    match value {
        IntOrString::Int(number) => *number,
        IntOrString::String(text) => {
            let percent: i64 =
                text.strip_suffix('%').and_then(|percent| percent.parse().ok()).unwrap_or(0);
            let share = percent.saturating_mul(i64::from(of));
            let whole =
                if up { share.saturating_add(99).div_euclid(100) } else { share.div_euclid(100) };
            i32::try_from(whole).unwrap_or(i32::MAX)
        }
    }
}
