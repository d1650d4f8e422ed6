//! The rule by which tenants share a limited resource.

/// Whether a tenant that holds `held` units may take `wanted` more, if all tenants together have
/// `used` of `limit`.
///
/// A tenant that holds nothing may take what is free. Any other may hold at most as much as stays
/// free, so one tenant gets half of the limit, the next a quarter, and so on.
#[inline]
pub fn fits_fair_share(held: u64, wanted: u64, used: u64, limit: u64) -> bool {
    let left = limit.checked_sub(used).and_then(|free| free.checked_sub(wanted));
    left.is_some_and(|left| held == 0 || held.saturating_add(wanted) <= left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_tenant_gets_half_of_the_rest() {
        let mut used = 0;
        let shares = [(); 3].map(|()| {
            let mut held = 0;
            while fits_fair_share(held, 1, used, 1_000) {
                held += 1;
                used += 1;
            }
            held
        });
        assert_eq!(shares, [500, 250, 125]);
    }
}
