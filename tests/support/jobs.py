"""Fixed job ids, in ascending order, and two lane names."""

from tests.support.state import make_job_id

__all__ = ["BLUE", "GRANDPARENT", "J1", "J2", "J3", "J4", "J5", "J6", "PARENT", "RED"]

J1, J2, J3, J4, J5, J6 = (make_job_id(number) for number in range(1, 7))
PARENT, GRANDPARENT = make_job_id(100), make_job_id(101)
# Two arbitrary lane names. The colors have no meaning.
RED, BLUE = "PRT00000000001", "PRT00000000002"
