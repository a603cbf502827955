"""The programs that both versions run. A new line here repeats no other program."""

from functools import partial

from benchmarks.against.training import Program

c2dfb = partial(Program, "c2dfb_plus", graph="ring")
ef_soba = partial(Program, "ef_soba_plus")
rafbo = partial(Program, "rafbo_plus", rate=0.1)
fg2u = partial(Program, "fg2u_plus", steps=60, rate=0.03)
cd_adam = partial(Program, "cd_adam_plus", rate=0.01)
personal = partial(Program, "personal", steps=60, rate=0.01)
SKEWED, SPARSE = "skewed digits", "top 10 %"

PROGRAMS = (
    c2dfb("quadratic", steps=1500, compressor=SPARSE, local_steps=3),
    c2dfb("quadratic", steps=1500, compressor=SPARSE, local_steps=1),
    c2dfb(SKEWED, "features", 1, local_steps=1),
    c2dfb(SKEWED, "features", 2, compressor="top 20 %", local_steps=3, graph="star"),
    c2dfb(SKEWED, "decay", 2, rate=0.003, compressor=SPARSE, local_steps=3),
    c2dfb("regression", "decay", 3, "residual", rate=0.003, local_steps=1),
    c2dfb("rare class", "weights", steps=1000, compressor="signs", local_steps=1),
    c2dfb("rare class", "weights", steps=60),
    c2dfb("ill-conditioned", "decay", compressor="top 20 %", graph="complete"),
    c2dfb("regression", "features", 1, steps=100, graph="star"),
    # With 16 sites, rings, stars and trees have a spectral gap below 0.095.
    c2dfb("quadratic at 16 sites", bounds=0.3, graph="tree"),
    c2dfb("regression at 16 sites", "features", 4, "residual", steps=200, graph="tree"),
    c2dfb("skewed digits at 16 sites", "features", 2, steps=150, graph="star"),
    c2dfb("skewed digits at 16 sites", "decay", steps=40),
    c2dfb("rare class at 16 sites", "weights", compressor="dense", graph="star"),
    c2dfb("regression at 16 sites", "features", 1, steps=200, upper_rate=0.01),
    c2dfb("example weights", steps=200),
    c2dfb("item offsets", graph="star"),
    ef_soba("quadratic", steps=1000, compressor=SPARSE),
    ef_soba("ill-conditioned", "decay", steps=1000),
    ef_soba("rare class", "weights", participants=3),
    ef_soba(SKEWED, "features", 1, steps=40, local_steps=10, participants=4),
    ef_soba("regression", "features", 4, "residual", compressor="dense"),
    ef_soba(SKEWED, "decay", 3, rate=0.003, compressor="signs of top 10 %"),
    ef_soba("regression", "decay", 2, "normalized", rate=0.01, local_steps=3),
    rafbo("regression", "decay", 1, steps=1000, rate=0.03, participants=4),
    rafbo(SKEWED, "features", 1, steps=100, compressor="top 20 %", local_steps=3),
    rafbo(SKEWED, "decay", 2, fleet="halves", compressor="signs"),
    rafbo("digits", "decay", 2, "he"),
    rafbo(SKEWED, "decay", 3, fleet="ladder"),
    rafbo("digits", "decay", 4, "he"),
    rafbo("regression", "decay", 4, rate=0.03),
    rafbo(SKEWED, "features", 3, "normalized"),
    rafbo("digits", "decay", 5, "residual", rate=0.03),
    rafbo("digits", "decay", 6, fleet="halves"),
    rafbo("rare class", "weights", 3, "residual normalized", rate=0.03),
    rafbo(
        "regression at 40 sites",
        "decay",
        2,
        steps=2000,
        rate=0.03,
        participants=4,
        fleet="one of 40",
    ),
    fg2u(SKEWED, "prior"),
    fg2u("rare class", "weights", steps=200, compressor="signs"),
    fg2u("regression", "features", 2, rate=0.01, compressor=SPARSE),
    fg2u("regression", "prior", 1, compressor="blockwise"),
    cd_adam(SKEWED, depth=1, steps=60),
    cd_adam("digits", depth=6, style="residual normalized"),
    cd_adam("regression", depth=4, style="he", steps=1000),
    cd_adam(SKEWED, depth=2, compressor="signs"),
    cd_adam("ill-conditioned", steps=1000),
    personal(SKEWED, "features", 2, compressor="blockwise"),
    personal("regression", "features", 3, "normalized", compressor=SPARSE),
    personal("ill-conditioned", "prior", steps=300, participants=2),
    personal("rare class", "prior", rate=0.03, compressor="signs", graph="ring"),
    personal(
        "two hyperparameters", steps=300, rate=0.04, compressor="both ways", plain=True
    ),
)
