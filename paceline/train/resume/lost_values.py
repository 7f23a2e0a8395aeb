"""Stand in for a variable that a checkpoint could not hold, so that a resume stops only if the script needs it.

Most such variables are temporaries, which the loop assigns again before it reads them.
"""

from typing import Any, NoReturn

from paceline.errors import ResumeError

KEEP = "create it before the loop, or register its state with worker.keep() before the loop"

OPERATIONS = (
    *("bool", "len", "iter", "next", "call", "contains", "getitem", "setitem", "enter", "float", "int", "index"),
    *("add", "radd", "sub", "rsub", "mul", "rmul", "truediv", "rtruediv", "matmul", "rmatmul", "lt", "gt", "le", "ge"),
)


class Lost:
    """Raises ResumeError at any use. `label` names the variable as the script does."""

    def __init__(self, label: str) -> None:
        self._label = label

    def _refuse(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        raise ResumeError(f"the script uses `{self._label}`, whose state the checkpoint does not hold", KEEP)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Copying and inspecting an object probe for such names.
            raise AttributeError(name)
        self._refuse()

    @classmethod
    def __torch_function__(cls, _function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> NoReturn:
        given = (*args, *(kwargs or {}).values())
        next((each for each in given if type(each) is cls), cls("a variable"))._refuse()  # noqa: SLF001


for _name in OPERATIONS:
    setattr(Lost, f"__{_name}__", Lost._refuse)  # noqa: SLF001
