//! The allocation problem as a linear program, for an independent solver.
//!
//! The variables are each pair's slots per cell, and the used fraction of each slot that has value
//! to a pair. Fractional slots are allowed and do not change the optimum.

use clarabel::{
    algebra::CscMatrix,
    solver::{
        DefaultSettings, DefaultSolver, IPSolver,
        SupportedConeT::{NonnegativeConeT, ZeroConeT},
    },
};
use opus_model::money::{micro, value};
use opus_optimum::allocate::Market;

/// A sparse constraint matrix, its right-hand side, and the costs to minimise.
#[derive(Default)]
struct Program {
    rows: Vec<usize>,
    columns: Vec<usize>,
    values: Vec<f64>,
    right: Vec<f64>,
    costs: Vec<f64>,
}

impl Program {
    fn entry(&mut self, row: usize, column: usize, value: f64) {
        self.rows.push(row);
        self.columns.push(column);
        self.values.push(value);
    }

    /// Adds a variable with the given unit cost.
    fn variable(&mut self, cost: f64) -> usize {
        self.costs.push(cost);
        self.costs.len() - 1
    }

    /// Constrains `variable` to be at least 0, and at most `max` if given.
    fn range(&mut self, variable: usize, max: Option<f64>) {
        self.entry(self.right.len(), variable, -1.0);
        self.right.push(0.0);
        if let Some(max) = max {
            self.entry(self.right.len(), variable, 1.0);
            self.right.push(max);
        }
    }
}

/// The maximum utility of a market without floors, by an interior point method with a relative
/// error near 1e-8. Each region may use its `nearest` cells.
pub(crate) fn optimum(market: &Market, nearest: usize) -> f64 {
    let instance = market.instance();
    let cells = instance.cells.len();
    let pairs: Vec<(usize, usize)> = (0..instance.regions.len())
        .flat_map(|region| (0..instance.apps.len()).map(move |app| (region, app)))
        .filter(|&(region, app)| market.table(app, region).is_some())
        .collect();
    // The first rows equate each pair's used and held slots. The next rows limit each cell's sales
    // to its slots.
    let slots = instance.cells.iter().map(|cell| cell.slots as f64);
    let mut program = Program {
        right: pairs.iter().map(|_| 0.0).chain(slots).collect(),
        ..Program::default()
    };
    let mut ranges = Vec::new();
    for (row, &(region, app)) in pairs.iter().enumerate() {
        let table = market
            .table(app, region)
            .expect("pairs without a table were filtered out");
        for &worth in table.worth() {
            let used = program.variable(-value(worth.into()));
            program.entry(row, used, 1.0);
            ranges.push((used, Some(1.0)));
        }
        let delay = |&cell: &usize| instance.delay_ms[region * cells + cell];
        let mut order: Vec<usize> = (0..cells).filter(|cell| delay(cell).is_finite()).collect();
        order.sort_by(|a, b| delay(a).total_cmp(&delay(b)));
        for &cell in order.iter().take(nearest) {
            let cost = instance
                .delay_cost(app, region, cell)
                .expect("it is finite");
            let cost = cost + micro(instance.cells[cell].reserve);
            let had = program.variable(value(cost.into()));
            program.entry(row, had, -1.0);
            program.entry(pairs.len() + cell, had, 1.0);
            ranges.push((had, None));
        }
    }
    for (variable, max) in ranges {
        program.range(variable, max);
    }
    solve(program, pairs.len())
}

fn solve(program: Program, equal: usize) -> f64 {
    let (height, width) = (program.right.len(), program.costs.len());
    let matrix =
        CscMatrix::new_from_triplets(height, width, program.rows, program.columns, program.values);
    let none = CscMatrix::zeros((width, width));
    let cones = [ZeroConeT(equal), NonnegativeConeT(height - equal)];
    let settings = DefaultSettings {
        verbose: false,
        ..DefaultSettings::default()
    };
    let solver = DefaultSolver::new(
        &none,
        &program.costs,
        &matrix,
        &program.right,
        &cones,
        settings,
    );
    let mut solver = solver.expect("the program is well formed");
    solver.solve();
    -solver.solution.obj_val
}
