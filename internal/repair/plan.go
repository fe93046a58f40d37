package repair

import "context"

// A phase is one step of a command. Every phase is safe to repeat.
type phase struct {
	// title tells the operator what the phase does.
	title string
	// precondition, if not nil, is checked just before the phase runs. The cluster can change during
	// a prompt or a long phase, so what was true when the plan was made may no longer be.
	precondition func(context.Context) error
	run          func(context.Context) error
}

// announce prints the numbered phases of plan.
func (r *repair) announce(plan []phase) {
	r.printf("This command will:\n")
	for i, p := range plan {
		r.printf("  %d. %s\n", i+1, p.title)
	}
}

// runPlan prints the title of each phase and runs the phase. It stops at the first error.
func (r *repair) runPlan(ctx context.Context, plan []phase) error {
	for i, p := range plan {
		if err := ctx.Err(); err != nil {
			return err
		}
		r.printf("[%d/%d] %s\n", i+1, len(plan), p.title)

		if p.precondition != nil {
			if err := p.precondition(ctx); err != nil {
				return err
			}
		}
		if err := p.run(ctx); err != nil {
			return err
		}
	}
	return nil
}
