//! Dots, and sets of dots that are stored as runs.

/// The owner (a member or a site), the actor and the counter, from the high bits to the low.
pub type Dot = u64;
/// A first and a last dot. A run may span several actors of one site.
pub type Run = (Dot, Dot);

pub fn dot(owner: usize, actor: u64, counter: u64) -> Dot {
    (owner as u64) << 56 | actor << 16 | counter
}

pub fn owner_of(dot: Dot) -> usize {
    (dot >> 56) as usize
}

pub fn actor_of(dot: Dot) -> u64 {
    dot << 8 >> 24
}

/// Sorted runs that neither overlap nor adjoin.
#[derive(Clone, Default, Debug)]
pub struct Context(pub Vec<Run>);

impl Context {
    pub fn contains(&self, dot: Dot) -> bool {
        self.0.iter().any(|run| run.0 <= dot && dot <= run.1)
    }

    /// Whether adding `run` would only extend or join existing runs.
    pub fn touches(&self, run: Run) -> bool {
        self.0.iter().any(|it| it.0 <= run.1 + 1 && run.0 <= it.1 + 1)
    }

    pub fn add(&mut self, mut run: Run) {
        self.0.retain(|it| {
            let is_apart = it.0 > run.1 + 1 || run.0 > it.1 + 1;
            if !is_apart {
                run = (run.0.min(it.0), run.1.max(it.1));
            }
            is_apart
        });
        self.0.insert(self.0.partition_point(|it| *it < run), run);
    }

    pub fn remove(&mut self, (first, last): Run) {
        let parts = |it: &Run| [(it.0, it.1.min(first - 1)), (it.0.max(last + 1), it.1)];
        self.0 = self.0.iter().flat_map(parts).filter(|it| it.0 <= it.1).collect();
    }

    pub fn runs_of(&self, owner: usize) -> impl Iterator<Item = Run> {
        self.0.iter().copied().filter(move |run| owner_of(run.0) == owner)
    }
}
